"""The Hypothesis state machines that transcripts can replay, by name."""

from tests.model_based.failure_transcript import RecordingMachine
from tests.model_based.test_client_model import ClientModel
from tests.model_based.test_node_model import NodeModel

MODELS: dict[str, type[RecordingMachine]] = {each.NAME: each for each in (ClientModel, NodeModel)}
