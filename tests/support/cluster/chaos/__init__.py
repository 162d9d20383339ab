"""A chaos test of an unattended cluster: faults hit one machine at a time, and no operator
intervenes.

    python -m tests.support.cluster.chaos --minutes 30 --seed 1
    python -m tests.support.cluster.chaos --minutes 30 --seed 1 --command etcd   # for comparison
    python -m tests.support.cluster.chaos --minutes 60 --all-features --data-mb 1000

Three members with TLS serve a Kubernetes-like load: read-modify-write of objects, and lease
renewals. Machines lose power; disks slow down, stall, fill up, or return empty or with old data;
the network is partitioned; certificates expire; and the quota is exceeded. A process that exits is
restarted with the same command, as by systemd.

The test passes if writes were acknowledged in 99.9 % of the seconds in which a quorum of machines
was available (`AvailabilityTracker`), no acknowledged write was lost, no lease expired early, and
the cluster finishes with three voters and no alarm. The election timeout after a leader hangs or is
cut off does not count. The failover from a killed leader does.

`--all-features` adds a read replica, a standby, authentication, an archive, quotas, the audit log,
link faults, a rolling upgrade and a CA rotation, and ends with a restore and a promotion. It also
checks linearizability, locks, and that resource usage levels off. A slow leak goes unnoticed.
"""
