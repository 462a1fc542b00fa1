"""The keywords and refusal reasons that type checkers see are those that the code has."""

import inspect
import re

import attrs

from pinfold import ClientConfig, Connection
from pinfold.client.connecting import CONNECTION_SETTINGS, GENERATED_FIELDS
from pinfold.client.options import ChainOptions, ClientOptions, PutOptions
from pinfold.core import errors


def test_client_options_are_the_settings():
    settings = {*attrs.fields_dict(ClientConfig), *CONNECTION_SETTINGS} - {*GENERATED_FIELDS}
    assert ClientOptions.__optional_keys__ == settings


def test_forwarded_options_are_those_of_the_puts():
    own = {"timeout_ms", "parents", "run"}
    assert PutOptions.__optional_keys__ == Connection.put_cache.__kwdefaults__.keys() - own
    assert ChainOptions.__optional_keys__ == Connection.put_many.__kwdefaults__.keys() - own


def test_typed_reasons_are_the_refusals():
    listed = inspect.getsource(errors).partition("RefusalReason = Literal[")[2].partition("]")[0]
    assert re.findall(r"\w+", listed) == list(errors.REFUSALS)
