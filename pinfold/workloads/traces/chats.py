"""Converts requests of the Messages and Responses APIs to Chat Completions, as vLLM does.

The result is what a chat template receives: messages whose content is text, and its options.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from pinfold.workloads.traces.files import BadRecord, Row

CHAT_API: Final = "Chat Completions"
MESSAGES_API: Final = "Messages API"
RESPONSES_API: Final = "Responses API"

_TEXT_PARTS: Final = ("text", "input_text", "output_text", "reasoning_text", "summary_text")
_REPLY_FIELDS: Final = (
    "content",
    "tool_calls",
    "function_call",
    "reasoning",
    "reasoning_content",
    "refusal",
)
_TOOL_CHANGES: Final = ("tool_addition", "tool_removal")
_UNRENDERED_BLOCKS: Final = ("redacted_thinking", "tool_reference", *_TOOL_CHANGES)
_MESSAGES_BLOCKS: Final = ("tool_use", "tool_result", "thinking", *_UNRENDERED_BLOCKS)
_BILLING_HEADER: Final = "x-anthropic-billing-header"
"""Starts a system block that changes with every request, and that vLLM removes."""
_CALL_ITEMS: Final = ("function_call", "custom_tool_call", "tool_search_call")
_OUTPUT_ITEMS: Final = ("function_call_output", "custom_tool_call_output")
_CUSTOM_PARAMETERS: Final = {
    "type": "object",
    "properties": {"input": {"type": "string"}},
    "required": ["input"],
}
"""A custom tool is shown to the model as a function of one string."""
_TEMPLATE_FIELDS: Final = (
    "tools",
    "documents",
    "reasoning_effort",
    "add_generation_prompt",
    "continue_final_message",
)


class Chat(NamedTuple):
    messages: list[Row]
    options: Row


def detect_chat_api(row: Row) -> str:
    """Return the API of a request, or "" if its prompt is plain text or token IDs."""
    if row.get("prompt_token_ids"):
        return ""
    if "messages" in row:
        return MESSAGES_API if _has_messages_api_parts(row) else CHAT_API
    prompt = row.get("prompt")
    if isinstance(prompt, list):
        return "" if all(type(token) is int for token in prompt) else RESPONSES_API
    if row.get("system") or row.get("tools"):
        return RESPONSES_API if "input" in row else CHAT_API
    return ""


def _has_messages_api_parts(row: Row) -> bool:
    blocks = [
        block
        for message in _select_objects(row["messages"])
        for block in _select_objects(message.get("content"))
    ]
    return (
        isinstance(row.get("system"), list)
        or ("system" in row and "max_tokens" in row)
        or any("input_schema" in tool for tool in _select_objects(row.get("tools")))
        or any(block.get("type") in _MESSAGES_BLOCKS for block in blocks)
    )


def convert_to_chat(row: Row) -> Chat:
    """Convert a request for which `detect_chat_api` finds an API. Raises `BadRecord`."""
    api = detect_chat_api(row)
    items = row.get("messages", row.get("prompt"))
    if "messages" not in row and isinstance(items, str):
        items = [{"role": "user", "content": items}]
    if not isinstance(items, list):
        raise BadRecord("prompt must be text or token IDs, and messages must be a list")
    options: Row = {name: row[name] for name in _TEMPLATE_FIELDS if name in row}
    if api == RESPONSES_API:
        messages = _convert_items(items)
        options |= _convert_responses_options(row)
    elif api == MESSAGES_API:
        messages = list(_convert_messages(items))
        options |= _convert_messages_options(row)
    else:
        messages = [_normalize_message(each, f"messages[{n}]") for n, each in enumerate(items)]
    if system := _join_system(row.get("system", ""), "system"):
        messages.insert(0, {"role": "system", "content": system})
    overrides = row.get("chat_template_kwargs", {})
    if not isinstance(overrides, dict):
        raise BadRecord("chat_template_kwargs must be an object")
    return Chat(messages, options | overrides)


# Chat Completions


def _normalize_message(message: Any, name: str) -> Row:
    if not isinstance(message, dict) or not isinstance(message.get("role"), str):
        raise BadRecord(f"{name} must be an object with a role")
    if message.get("images") or message.get("audio"):
        raise BadRecord(f"{name} has images or audio, but only text can be counted")
    if isinstance(further := message.get("additional_kwargs"), dict):  # as Langfuse records them
        message = further | message
    _check_has_content(message, name)
    for call in _select_objects(message.get("tool_calls")):
        if isinstance(function := call.get("function"), dict) and "arguments" in function:
            function["arguments"] = _parse_arguments(function["arguments"])
    return {**message, "content": _join_text(message.get("content") or "", f"{name}.content")}


def _check_has_content(message: Row, name: str) -> None:
    """Refuse a message whose text is elsewhere or left out, which would count as empty."""
    if message.get("content"):
        return
    if message.get("parts"):
        raise BadRecord(f"{name} has parts, an unknown format: put its text in content")
    if message["role"] in ("assistant", "tool"):
        is_whole = len(message) == 1 or not message.keys().isdisjoint(_REPLY_FIELDS)
    else:
        is_whole = message.get("content") is not None
    if not is_whole:
        raise BadRecord(f"{name} has no content: its text was left out, or is in an unknown field")


def _parse_arguments(arguments: Any) -> Any:
    """The APIs have a call's arguments as a JSON string, and chat templates expect an object."""
    with suppress(TypeError, ValueError):
        return json.loads(arguments)
    return arguments


def _make_call(call_id: Any, name: Any, arguments: Any) -> Row:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def _make_tool(name: Any, description: Any, parameters: Any) -> Row:
    function = {"name": name, "description": description, "parameters": parameters}
    return {"type": "function", "function": function}


def _list_texts(content: Any, name: str) -> list[str]:
    if isinstance(content, str):
        return [content]
    if not isinstance(content, list) or not all(isinstance(part, dict) for part in content):
        raise BadRecord(f"{name} must be text or a list of parts")
    return [_get_text(part, name) for part in content]


def _get_text(part: Row, name: str) -> str:
    kind = part.get("type")
    text = None
    if kind in _TEXT_PARTS:
        text = part.get("text")
    elif kind in ("refusal", "thinking"):
        text = part.get(kind)
    elif kind == "tool_reference":
        text = part.get("tool_name", part.get("name"))
    if not isinstance(text, str):
        raise BadRecord(f"{name} has a part of type {kind!r:.32}, which cannot be counted as text")
    return text


def _join_text(content: Any, name: str) -> str:
    return "\n".join(_list_texts(content, name))


def _select_objects(value: Any) -> list[Row]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []


def _get_member(row: Row, name: str, member: str) -> Any:
    return row[name].get(member) if isinstance(row.get(name), dict) else None


# Messages


def _join_system(system: Any, name: str) -> str:
    if isinstance(system, str):
        return system
    texts = _list_texts(system or [], name)
    return "".join(text for text in texts if not text.startswith(_BILLING_HEADER))


def _convert_messages(messages: list[Any]) -> Iterator[Row]:
    for number, message in enumerate(messages):
        name = f"messages[{number}]"
        content = message.get("content") if isinstance(message, dict) else None
        if isinstance(content, list) and content == _select_objects(content):
            yield from _convert_blocks(message, name)
        else:
            converted = _normalize_message(message, name)
            if converted["role"] != "system" or not str(content).startswith(_BILLING_HEADER):
                yield converted


def _convert_blocks(message: Row, name: str) -> Iterator[Row]:
    """Yield a message's tool results, and then the rest of it."""
    parts = []
    calls = []
    reasoning = ""
    for block in message["content"]:
        kind = block.get("type")
        if kind == "tool_result":
            text = _join_text(block.get("content") or "", f"{name}.content")
            yield {"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": text}
        elif kind == "tool_use":
            calls.append(_make_call(block.get("id"), block.get("name"), block.get("input") or {}))
        elif kind == "thinking":
            reasoning += _get_text(block, f"{name}.content")
        elif kind not in _UNRENDERED_BLOCKS and block.get("text") != "":
            parts.append(block)
    converted = _normalize_message(message | {"content": parts}, name)
    if converted["role"] == "system":
        converted["content"] = _join_system(parts, name)
    if calls:
        converted["tool_calls"] = calls
    if reasoning:
        converted["reasoning"] = reasoning
    if converted["content"] or converted["role"] == "assistant":
        yield converted


def _convert_messages_options(row: Row) -> Row:
    options: Row = {}
    if effort := _get_member(row, "output_config", "effort"):
        options["reasoning_effort"] = effort
    if _get_member(row, "thinking", "type") == "disabled":
        options["reasoning_effort"] = "none"
    if tools := _list_current_tools(row):
        options["tools"] = [
            _make_tool(tool.get("name"), tool.get("description"), tool["input_schema"])
            if "input_schema" in tool
            else tool
            for tool in tools
        ]
    return options


def _list_current_tools(row: Row) -> list[Row]:
    """Return the tools after the additions and removals that the messages contain."""
    tools = {str(tool.get("name", tool)): tool for tool in _select_objects(row.get("tools"))}
    is_removed: dict[str, bool] = {}
    for message in _select_objects(row["messages"]):
        for block in _select_objects(message.get("content")):
            if block.get("type") in _TOOL_CHANGES:
                name = str(_get_member(block, "tool", "name"))
                if isinstance(definition := _get_member(block, "tool", "definition"), dict):
                    name = str(definition.get("name"))
                    tools[name] = definition
                is_removed[name] = block["type"] == "tool_removal"
    return [tool for name, tool in tools.items() if not is_removed.get(name)]


# Responses


def _convert_items(items: list[Any]) -> list[Row]:
    """Convert input items. The reasoning, text and calls of one reply become one message."""
    messages = list[Row]()
    for number, item in enumerate(items):
        message = _convert_item(item, f"input[{number}]")
        last = messages[-1] if messages else {}
        is_same_reply = message["role"] == last.get("role") == "assistant"
        if is_same_reply and message.keys() == {"role", "tool_calls"}:
            last["tool_calls"] = _select_objects(last.get("tool_calls")) + message["tool_calls"]
        elif is_same_reply and message.keys() & last.keys() == {"role"}:
            last |= message
        else:
            messages.append(message)
    return [{"content": ""} | message for message in messages]


def _convert_item(item: Any, name: str) -> Row:
    if not isinstance(item, dict):
        raise BadRecord(f"{name} must be an object")
    kind = item.get("type") or "message"
    if kind == "message":
        message = _normalize_message(item, name)
        return {key: value for key, value in message.items() if key not in ("type", "id", "status")}
    if kind in _CALL_ITEMS:
        arguments = _parse_arguments(item.get("arguments", {"input": item.get("input")}))
        function = _qualify_name(item.get("namespace"), item.get("name", "tool_search"))
        call = _make_call(item.get("call_id"), function, arguments)
        return {"role": "assistant", "tool_calls": [call]}
    if kind == "reasoning":  # its encrypted content has no text
        texts = _list_texts(item.get("content") or item.get("summary") or "", name)
        return {"role": "assistant", "reasoning": texts[0]}
    if kind in _OUTPUT_ITEMS:
        text = _join_text(item.get("output") or "", f"{name}.output")
    elif kind == "tool_search_output":
        schemas = [tool["function"] for tool in _convert_responses_tools(item.get("tools"))]
        text = "\n".join(json.dumps(schema, ensure_ascii=False) for schema in schemas)
    else:
        raise BadRecord(f"{name} has the type {kind!r:.32}, which vLLM does not render")
    return {"role": "tool", "tool_call_id": item.get("call_id"), "content": text}


def _convert_responses_options(row: Row) -> Row:
    options: Row = {}
    if effort := _get_member(row, "reasoning", "effort"):
        options["reasoning_effort"] = effort
    if isinstance(row.get("tools"), list):
        options["tools"] = list(_convert_responses_tools(row["tools"]))
    return options


def _convert_responses_tools(tools: Any, namespace: Any = None) -> Iterator[Row]:
    """Yield the functions. The model does not see the tools that a provider would run."""
    for tool in _select_objects(tools):
        kind = tool.get("type", "function")
        name = _qualify_name(namespace, tool.get("name", kind))
        if "function" in tool:  # exports keep chat requests under `input` too
            yield {"type": "function", "function": tool["function"]}
        elif kind == "namespace":
            yield from _convert_responses_tools(tool.get("tools"), name)
        elif kind == "custom":
            texts = (tool.get("description"), _get_member(tool, "format", "definition"))
            yield _make_tool(name, "\n\n".join(map(str, filter(None, texts))), _CUSTOM_PARAMETERS)
        elif kind == "function" or tool.get("execution") == "client":
            parameters = tool.get("parameters", tool.get("input_schema"))
            yield _make_tool(name, tool.get("description"), parameters)


def _qualify_name(namespace: Any, name: Any) -> str:
    return f"{namespace}__{name}" if namespace else str(name)
