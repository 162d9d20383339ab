"""Background maintenance of a member's data: compaction, defragmentation, the space quota, disk
monitoring, corruption checks, and the checks of `rusd doctor`.
"""
