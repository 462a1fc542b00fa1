"""The model and revision filters that `ls`, `evict` and `purge` apply to block groups."""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec

MODEL_LABEL: Final = "model:"
"""A group whose request label is `model:NAME` also matches the model NAME. Unlike `Key.model`, the
label is not part of the group ID, so engines that load equal weights from different paths share
groups that operators can still select by path.
"""


def matching_models(spec: Spec) -> tuple[str, ...]:
    """Return the model filters that match a group. The empty filter matches every group."""
    labels = (
        (spec.request.removeprefix(MODEL_LABEL),) if spec.request.startswith(MODEL_LABEL) else ()
    )
    return "", spec.key.model, *labels


def matching_revisions(spec: Spec) -> tuple[str, ...]:
    """Return the revision filters that match a group. `NAME#VARIANT` also matches NAME."""
    return "", spec.key.model_revision, spec.key.model_revision.rpartition("#")[0]


def matches_filters(spec: Spec, model: str, revision: str) -> bool:
    """Return whether a group passes the model and revision filters. An empty filter passes all."""
    return (not model or model in matching_models(spec)) and (
        not revision or revision in matching_revisions(spec)
    )
