"""Writes data as YAML, in the form that `kubectl get -o yaml` has."""

import re
from typing import Any, Final

import yaml

# The dumper in C is twice as fast; PyYAML has it unless it was built without libyaml.
_Dumper: Final = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
_TEXT: Final = "tag:yaml.org,2002:str"
_AMBIGUOUS: Final = re.compile(r"[yn]|0o\d+|[-+]?(\.\d+|\d+\.?\d*)(e[-+]?\d+)?", re.IGNORECASE)
"""Plain text for PyYAML, but a number or a truth value for kubectl."""


class Dumper(_Dumper):  # type: ignore[misc, valid-type]
    """Writes text of several lines as a block, and quotes what would be read as another type."""

    def ignore_aliases(self, data: Any) -> bool:
        """Return True: equal values are written out, not referred to."""
        del data
        return True

    def text(self, text: str) -> yaml.ScalarNode:
        style = None
        if "\n" in text:
            style = "|"
        elif (
            _AMBIGUOUS.fullmatch(text)
            or self.resolve(yaml.ScalarNode, text, (True, False)) != _TEXT
        ):
            style = '"'
        node: yaml.ScalarNode = self.represent_scalar(_TEXT, text, style)
        return node


Dumper.add_representer(str, Dumper.text)


def as_yaml(data: Any) -> str:
    """Return data as a YAML document, without the mark of its end that PyYAML puts after text."""
    text: str = yaml.dump(data, Dumper=Dumper, allow_unicode=True)
    return text.removesuffix("...\n") if text.endswith("\n...\n") else text
