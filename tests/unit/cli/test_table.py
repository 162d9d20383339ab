"""Tables and sizes are formatted as in etcdctl."""

import pytest

from rusd.cli.table import TextTable, format_size


def test_table_centers_titles_and_right_aligns_cells() -> None:
    assert TextTable(("id", "name"), [("1", "default"), ("22", "")]).render_boxed() == (
        "┌────┬─────────┐\n"
        "│ ID │  NAME   │\n"
        "├────┼─────────┤\n"
        "│  1 │ default │\n"
        "│ 22 │         │\n"
        "└────┴─────────┘\n"
    )


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (0, "0 B"), (9, "9 B"), (999, "999 B"), (53248, "53 kB"), (1234567, "1.2 MB"),
        (10**10, "10 GB"),
        (364_544, "364 kB"),
        (999_949, "1000 kB"),
    ],
)  # fmt: skip
def test_sizes_are_rounded_as_in_etcdctl(size: int, text: str) -> None:
    assert format_size(size) == text
