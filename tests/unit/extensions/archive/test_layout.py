"""Only well-formed names are part of an archive."""

import pytest

from rusd.extensions.archive import layout
from rusd.extensions.archive.errors import ListingLimitError
from tests.support.archive.timeline_builder import TimelineBuilder


def test_listing_has_and_counts_only_valid_names(
    built: TimelineBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    merged = layout.segment_object_name(built.name, 1, 1024)
    manifest = layout.manifest_name(built.name, 2, 2000)
    invalid = [
        layout.segment_object_name(built.name, *span) for span in ((0, 1), (3, 2), (1, 1025))
    ]
    invalid += [merged.replace("v2", "v0"), merged.replace("v2", "v02"), merged + ".tmp", "notes"]
    invalid += [merged.replace("changes", "bases"), manifest.replace("bases", "changes")]
    for name in merged, manifest, *invalid:
        (built.root / name).touch()
    monkeypatch.setattr(layout, "_MAX_LISTED_OBJECTS", 5)
    (listing,) = layout.list_archive(built.store).values()
    assert [(each.first, each.last) for each in listing.segments] == [(1, 1024), (1, 1)]
    assert [(each.first, each.last) for each in listing.manifests] == [(1, 1), (2, 2000)]
    assert listing.size == sum(path.stat().st_size for path in built.root.rglob("v2-*"))
    (built.root / manifest.replace("v2", "v3")).touch()
    assert not layout.list_base_backups(built.store, built.name).unreadable_reason
    with pytest.raises(ListingLimitError):
        layout.list_archive(built.store)


def test_manifest_is_paired_only_with_its_own_snapshot(built: TimelineBuilder) -> None:
    built.write_until(4, bases=[3])
    built.snapshots[1].unlink()
    names = [layout.base_data_name(built.name, 3, 3, each) for each in (False, True)]
    (built.root / names[1]).touch()
    listing = layout.list_since_newest_base(built.store, built.name)
    assert [each.first for each in listing.segments] == [3, 4]
    found = [listing.find_data_object(x, each) for x in listing.manifests for each in (False, True)]
    assert [each and each.info.name for each in found] == [None, None, *names]
