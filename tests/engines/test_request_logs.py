"""The planning guide's recipes, on what the engines' own request loggers write."""

import json
import logging
import subprocess
import sys
from contextlib import closing

import pytest

from pinfold.cli.root import run
from tests.engines.helpers import require_engine
from tests.engines.test_sglang import stub_imports_fixture  # noqa: F401
from tests.support.guides import read_program

pytestmark = [*require_engine("vllm"), *require_engine("sglang")]
TEXTS = [
    "".join(f'Frage "{session}.{number}" ] ü\n' * 300 for number in range(turn))
    for turn in range(1, 5)
    for session in range(6)
]
TOKENS = [list(text.encode()[::2]) for text in TEXTS]


def convert(recipe, *logs):
    program = read_program("docs/operations/planning.md", recipe)
    command = [sys.executable, "-c", program, *logs]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.fixture
def plan(tmp_path, capsys):
    """Return the two lines of a trace's report that give the saving, or else the error."""

    def run_plan(trace):
        file = tmp_path / "trace.jsonl"
        file.write_text(trace)
        capsys.readouterr()
        code = run(["plan", str(file), "--engines", "1", "--engine-cache", "1GiB"])
        output = capsys.readouterr()
        return output.err if code else output.out.splitlines()[:2]

    return run_plan


def assert_same_saving(plan, converted, bodies):
    assert converted.stderr == ""
    expected = plan("\n".join(map(json.dumps, bodies)))
    assert "pinfold saves" in expected[0]
    assert plan(converted.stdout) == expected


def write_vllm_log(file, bodies, max_log_len=None):
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.entrypoints.openai.completion.protocol import CompletionRequest
    from vllm.entrypoints.serve.tokenize.protocol import TokenizeCompletionRequest
    from vllm.entrypoints.serve.utils.request_logger import RequestLogger, logger
    from vllm.logger import _DATE_FORMAT, _FORMAT, NewLineFormatter

    # vLLM's own setup would reconfigure the logging of all later tests.
    handler = logging.FileHandler(file, encoding="utf-8")
    handler.setFormatter(NewLineFormatter(_FORMAT, _DATE_FORMAT, log_level="DEBUG"))
    handler.addFilter(lambda record: vars(record).setdefault("vllm_process_name", "APIServer"))
    with closing(handler), pytest.MonkeyPatch.context() as patch:
        patch.setattr(logger, "handlers", [handler])
        patch.setattr(logger, "isEnabledFor", lambda level: True)
        requests = RequestLogger(max_log_len=max_log_len)
        for body in bodies:
            kind = ChatCompletionRequest if "messages" in body else CompletionRequest
            requests.log_request_body(TokenizeCompletionRequest(prompt=TEXTS[0]))
            requests.log_request_body(kind(**body))
            requests.log_inputs("id", TEXTS[0], TOKENS[0], None, None, None)
    return file


@pytest.mark.parametrize(
    "bodies",
    [
        [{"messages": [{"role": "user", "content": text}]} for text in TEXTS],
        [{"prompt": text, "cache_salt": f"salt{at % 4}"} for at, text in enumerate(TEXTS)],
        [{"prompt": tokens} for tokens in TOKENS],
    ],
)
def test_vllm_log_gives_the_saving_of_its_requests(tmp_path, plan, bodies):
    log = write_vllm_log(tmp_path / "engine.log", bodies)
    assert_same_saving(plan, convert("from_vllm.py", log), bodies)


def test_shortened_vllm_log_is_refused(tmp_path):
    log = write_vllm_log(tmp_path / "engine.log", [{"prompt": TEXTS[0]}], max_log_len=100)
    assert "remove --max-log-len" in convert("from_vllm.py", log).stderr


def write_sglang_logs(folder, bodies, level):
    from sglang.srt.managers.io_struct import GenerateReqInput

    try:
        from sglang.srt.observability.request_logger import RequestLogger
    except ModuleNotFoundError:
        from sglang.srt.utils.request_logger import RequestLogger

    requests = RequestLogger(True, level, "json", [str(folder)])
    for body in [{"rid": "HEALTH_CHECK_1", "input_ids": [0]}, *bodies]:
        request = GenerateReqInput(**body)
        request.normalize_batch_and_arguments()
        requests.log_openai_received_request(body)
        requests.log_received_request(request)
        requests.log_finished_request(request, {"meta_info": {}})
    return folder.iterdir()


@pytest.mark.parametrize(
    "bodies",
    [
        [{"text": text, "extra_key": f"salt{at % 4}"} for at, text in enumerate(TEXTS)],
        [{"input_ids": tokens} for tokens in TOKENS],
        [{"text": TEXTS[:5]}, {"text": TEXTS[5:]}],
    ],
)
def test_sglang_log_gives_the_saving_unless_it_is_shortened(tmp_path, plan, bodies):
    whole = convert("from_sglang.py", *write_sglang_logs(tmp_path / "whole", bodies, 3))
    assert_same_saving(plan, whole, bodies)
    shortened = convert("from_sglang.py", *write_sglang_logs(tmp_path / "short", bodies, 2))
    assert "--log-requests-level 3" in plan(shortened.stdout)
