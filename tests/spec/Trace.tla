------------------------------- MODULE Trace -------------------------------
(***************************************************************************)
(* Checks that recorded runs of the code are behaviours of Raft.tla.       *)
(* validation.py generates the module Recorded, which defines Traces.      *)
(*                                                                         *)
(* A step has an `action`, a `member`, an `argument`, and the fields that  *)
(* were `seen` in the code afterwards. These never set a variable: they    *)
(* only select among the states that the action allows.                    *)
(***************************************************************************)
EXTENDS Raft, Recorded

VARIABLES
    trace,
    position,   \* The number of steps taken.
    reads       \* The latest value of `read`, for each request and round.

TraceInit == Init /\ trace \in DOMAIN Traces /\ position = 0 /\ reads = <<>>

\* HandleAppend for the recorded message, because trying all of them is slow.
HandleRecordedAppend(s, n, append) ==
    \E found \in {{m \in sent : /\ m.type = "append" /\ m.term = append.term
                                /\ append.index \in DOMAIN m.log
                                /\ Min(m.commit, append.index) = Min(append.commit, append.index)}} :
        found # {} /\ \E m \in {CHOOSE m \in found : TRUE} : HandleEntry(s, n, m, append.index)

\* Raft.tla has one read at a time, and reads change nothing else. So overlapping reads take
\* turns in `read`: each of them, with all steps that are not reads, is a behaviour.
SelectRead(id) ==
    /\ read' = IF id \in DOMAIN reads THEN reads[id] ELSE None
    /\ UNCHANGED <<node, sent, wins, committed, acknowledged, staleRead>>

Take(action, s, n, argument) ==
    CASE action = "Stutter" -> UNCHANGED <<node, sent, read, wins, committed, acknowledged, staleRead>>
      [] action = "SelectRead" -> SelectRead(argument)
      [] action = "HandleAppend" -> HandleRecordedAppend(s, n, argument)
      [] action = "SubmitWrite" -> SubmitWrite(s, n)
      [] action = "Fsync" -> Fsync(s, n)
      [] action = "Apply" -> Apply(s, n)
      [] action = "CrashAndRestart" -> CrashAndRestart(s, n)
      [] action = "ProposeWrite" -> ProposeWrite(s, n)
      [] action = "ProposeChange" -> ProposeChange(s, n)
      [] action = "Commit" -> Commit(s, n)
      [] action = "LearnCommit" -> LearnCommit(s, n)
      [] action = "Campaign" -> Campaign(s, n)
      [] action = "GrantVote" -> GrantVote(s, n)
      [] action = "LearnTerm" -> LearnTerm(s, n)
      [] action = "StepDown" -> StepDown(s, n)
      [] action = "BecomeLeader" -> BecomeLeader(s, n)
      [] action = "RequestRead" -> RequestRead(s, n)
      [] action = "HandleRead" -> HandleRead(s, n)
      [] action = "EchoRead" -> EchoRead(s, n)
      [] action = "ConfirmRead" -> ConfirmRead(s, n)
      [] action = "ReadAsOnlyVoter" -> ReadAsOnlyVoter(s, n)

TraceNext ==
    /\ position < Len(Traces[trace])
    /\ position' = position + 1
    /\ UNCHANGED trace
    /\ \E step \in {Traces[trace][position + 1]} : \E n \in {node[step.member]} :
        /\ Take(step.action, step.member, n, step.argument)
        /\ reads' = IF step.action \in {"RequestRead", "HandleRead", "EchoRead"} /\ read' # None
                    THEN (step.argument :> read') @@ reads ELSE reads

-----------------------------------------------------------------------------
\* The specification's value for a field. The code may lag behind it in two ways: it hears of an
\* fsync later, and it sends and counts messages later or never.
Expected(step, field) ==
    LET n == node[step.member]
        seen == step.seen[field]
    IN  CASE field \in DOMAIN n -> n[field]
          [] field = "voters" -> Voters(n)
          [] field = "persisted" ->
                IF seen <= Len(n.wal.log) /\ Matches(n.wal.log, n.log, seen) THEN seen ELSE None
          [] field \in {"sent", "counted"} -> seen \cap sent
          [] field = "readIndex" ->
                IF read # None THEN None
                ELSE IF step.action = "ConfirmRead" THEN reads[step.argument].index ELSE n.commit

Properties ==
    [ElectionSafety |-> ElectionSafety, LogMatching |-> LogMatching,
     StateMachineSafety |-> StateMachineSafety, Durability |-> Durability,
     ReadFreshness |-> ReadFreshness, LocalInvariants |-> LocalInvariants]

\* The fields that differ, or else the properties that are violated, each with its value.
Objections(step) ==
    LET fields == {f \in DOMAIN step.seen : step.seen[f] # Expected(step, f)}
        holds == Properties
    IN  IF fields # {} \/ step.action \in {"Stutter", "SelectRead"}
        THEN {<<f, Expected(step, f)>> : f \in fields}
        ELSE {<<p, FALSE>> : p \in {p \in DOMAIN holds : ~holds[p]}}

\* TLC continues only from states that agree. A trace is accepted if its last step is reported
\* without objections.
Agrees ==
    position > 0 => \E objections \in {Objections(Traces[trace][position])} :
        PrintT(ToString(<<trace, position, objections>>)) /\ objections = {}

TraceView == <<trace, position>>
=============================================================================
