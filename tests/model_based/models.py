"""The Hypothesis state machines that transcripts can replay, by name."""

from tests.model_based.failure_transcript import Told
from tests.model_based.test_client_model import ClientModel
from tests.model_based.test_node_model import NodeAgainstDictionary

MODELS: dict[str, type[Told]] = {each.NAME: each for each in (ClientModel, NodeAgainstDictionary)}
