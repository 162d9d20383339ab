"""An operator's year: long random sequences of commands and faults on a cluster from `rusd init`.

A year has several seasons. In each, the operator runs commands, also repeated and out of order,
while commands crash, and disks, machines, links and clocks fail. Then the faults end, and the
cluster must heal with only the commands that rusd itself prints. Finally it must match the model.

`model.py` says what must be true, `actions.py` has one row for each command and fault, and
`judge.py` plays and checks a year. Two drivers run the same command lines: `simulated.py` in
simulated time, and `processes.py` on real processes.

    python -m tests.year --seed N --trace
    python -m tests.year --seeds 0..2000 --processes 1
    python -m tests.year.processes N

A violation is a bug in rusd or in the model: never weaken the judge to pass.
"""
