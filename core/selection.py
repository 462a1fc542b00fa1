"""The model and revision filters that `ls`, `evict` and `purge` apply to block groups."""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec

MODEL_LABEL: Final = "model:"
"""The prefix of a model label in `Spec.request`: a group labeled `model:NAME` matches a filter for
the model NAME. Unlike `Key.model`, the label is not part of the group ID. Engines that load the
same weights from different paths can therefore share groups, and operators can still select the
groups by path.
"""


def list_model_filters_matching_group(spec: Spec) -> tuple[str, ...]:
    """Return the model filters that match a group. The empty filter matches every group."""
    labels = (
        (spec.request.removeprefix(MODEL_LABEL),) if spec.request.startswith(MODEL_LABEL) else ()
    )
    return "", spec.key.model, *labels


def revision_filters_matching_spec(spec: Spec) -> tuple[str, ...]:
    """Return the model revision filters that match a group.

    A group with the model revision `NAME#VARIANT` is also matched by the filter NAME.
    """
    return "", spec.key.model_revision, spec.key.model_revision.rpartition("#")[0]


def matches_filters(spec: Spec, model: str, revision: str) -> bool:
    """Return whether a group passes the model and revision filters. An empty filter passes all."""
    return (not model or model in list_model_filters_matching_group(spec)) and (
        not revision or revision in revision_filters_matching_spec(spec)
    )
