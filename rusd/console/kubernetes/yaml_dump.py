"""Formats data as YAML in the style of `kubectl get -o yaml`."""

import re
from typing import Any, Final

import yaml

# The C dumper is twice as fast. PyYAML has it unless it was built without libyaml.
_Dumper: Final = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
_TEXT: Final = "tag:yaml.org,2002:str"
_AMBIGUOUS: Final = re.compile(r"[yn]|0o\d+|[-+]?(\.\d+|\d+\.?\d*)(e[-+]?\d+)?", re.IGNORECASE)
"""Matches scalars that PyYAML reads as strings, but kubectl as numbers or booleans."""


class Dumper(_Dumper):  # type: ignore[misc, valid-type]
    """Writes multi-line strings as block scalars, and quotes strings that would parse as another
    type.
    """

    def ignore_aliases(self, data: Any) -> bool:
        """Disables YAML anchors, so that repeated values are written in full."""
        del data
        return True

    def text(self, text: str) -> yaml.ScalarNode:
        """Returns the YAML node for a string, in the quoting style that kubectl would use."""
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
    """Returns `data` as a YAML document, without the end marker that PyYAML adds after a scalar."""
    text: str = yaml.dump(data, Dumper=Dumper, allow_unicode=True)
    return text.removesuffix("...\n") if text.endswith("\n...\n") else text
