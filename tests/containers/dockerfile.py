"""The image's Dockerfile, as data."""

import re

from tests.containers.debian_root import ROOT

Instruction = tuple[str, str]


def stages() -> list[list[Instruction]]:
    """The Dockerfile's instructions, stage by stage; the first has what comes before them."""
    text = re.sub(r"^#.*\n", "", (ROOT / "cluster" / "Dockerfile").read_text(), flags=re.M)
    lines = re.sub(r"\\\n\s*", "", text).splitlines()
    found: list[list[Instruction]] = [[]]
    for line in filter(None, lines):
        name, _, rest = line.partition(" ")
        if name == "FROM":
            found.append([])
        found[-1].append((name, rest))
    return found
