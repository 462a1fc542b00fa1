---------------------------- MODULE pinfold_rows ----------------------------
(***************************************************************************)
(* The directory's transition table for one group. Each transition ("row") *)
(* is a function from a directory state to the next one.                   *)
(*                                                                         *)
(* A directory state `d` has these fields:                                 *)
(*   durable   term, state, reason, epoch, leaving, target, writer,        *)
(*             created, born, list, pins, refs, open,                      *)
(*             alive, inc, boot, unconfirmed                               *)
(*   volatile  ready, num, ordered      (lost in a restart)                *)
(*   out       the messages of the current step; {} between steps          *)
(*                                                                         *)
(* Copies are numbered 1, 2, ... in order of reservation, and a number is  *)
(* never reused. `epoch` counts ownership and lifecycle decisions.         *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets

CONSTANTS Node, Session,  \* the sets of nodes and of sessions
          None,           \* a value that is neither a node nor a session
          MaxCopies       \* the total number of copies that can be reserved

Copy == 1..MaxCopies
NoCopy == 0
Away == [role |-> "GONE", node |-> None, absent |-> FALSE]

Readable == {"LOCAL", "MIGRATING_OUT"}   \* group states that allow reads, given a readable copy

----------------------------------------------------------------------------
(* Queries on a directory state.                                           *)

Listed(d, c) == d.list[c].role # "GONE"
Sole(d, c) == d.list[c].role = "AUTHORITATIVE" /\ \A e \in Copy \ {c} : ~Listed(d, e)
Absent(d, c) ==         \* a sole copy is absent with its node, even if its own record does not show that
  d.list[c].absent \/ (Sole(d, c) /\ LET n == d.list[c].node IN ~d.alive[n] \/ d.unconfirmed[n] # 0)
Recorded(d) ==          \* every change of the record stores that absence
  [d EXCEPT !.list = [c \in Copy |-> [@[c] EXCEPT !.absent = Absent(d, c)]]]
CanRead(d, c) == d.list[c].role \in {"AUTHORITATIVE", "REPLICA"} /\ ~Absent(d, c)
Pinned(d, c) == \E s \in Session : d.pins[s][c] > 0
Referred(d) == \E s \in Session : d.refs[s] > 0
Least(S) == IF S = {} THEN NoCopy ELSE CHOOSE c \in S : \A e \in S : c <= e
Authority(d) == Least({c \in Copy : d.list[c].role = "AUTHORITATIVE"})
AuthorityPresent(d) == Authority(d) # NoCopy /\ ~Absent(d, Authority(d))
Spare(d, c) ==          \* a retiring copy that is intact and can be promoted again
  d.list[c].role = "RETIRING" /\ ~d.list[c].absent /\ c >= d.created /\ d.state \in Readable
Kept(d, c) == Spare(d, c) /\ \A e \in Copy : ~CanRead(d, e)       \* the group has no readable copy
Promotable(d, c) ==
  LET replicas == {e \in Copy \ {c} : d.list[e].role = "REPLICA" /\ ~d.list[e].absent}
      spares == {e \in Copy \ {c} : Spare(d, e)}
      Waiting(role) ==    \* a copy that can return is promoted if the group would otherwise be lost
        {e \in Copy \ {c} : /\ d.list[e].role = role /\ d.list[e].absent /\ e >= d.created
                            /\ d.state \in Readable /\ d.target \in {NoCopy, c}}
  IN Least(IF replicas # {} THEN replicas ELSE IF spares # {} THEN spares
           ELSE IF Waiting("REPLICA") # {} THEN Waiting("REPLICA") ELSE Waiting("RETIRING"))
Others(d, c) == {e \in Copy \ {c} : Listed(d, e)}
Moving(d) == d.state = "MIGRATING_OUT"

----------------------------------------------------------------------------
(* Orders. Each has a higher (term, number) than all earlier orders to its *)
(* node. The directory records the number of the last order about each     *)
(* copy.                                                                   *)

Order(d, n, op, c, src, noted) ==
  IF ~d.alive[n] THEN d
  ELSE LET i == d.num[n] + 1 IN
    [d EXCEPT !.num[n] = i,
              !.ordered[c] = IF noted THEN i ELSE @,
              !.out = @ \cup {[k |-> "order", n |-> n, term |-> d.term, inc |-> d.inc[n], num |-> i, op |-> op, c |-> c,
                               src |-> src, at |-> IF src = NoCopy THEN None ELSE d.list[src].node]}]

OrderMaking(d, c) ==        \* order a node to create an INCOMING copy
  LET src == Authority(d) IN
  IF d.state = "WRITING" THEN Order(d, d.list[c].node, "reserve", c, NoCopy, TRUE)
  ELSE IF AuthorityPresent(d) THEN Order(d, d.list[c].node, "fetch", c, src, TRUE)
  ELSE d

OrderFreeing(d, c) ==       \* order a node to free a FREEING copy
  IF d.list[c].absent THEN d ELSE Order(d, d.list[c].node, "free", c, NoCopy, TRUE)

FreeUnknown(d, n, c) == Order(d, n, "free", c, NoCopy, FALSE)

----------------------------------------------------------------------------
(* Every change to the record goes through Swap. `d` is the state before a *)
(* transition and `e` the state after it. Swap adds the consequences: it   *)
(* sends orders for new and FREEING copies, and removes lost holds.        *)

WithoutPins(d, C) == [d EXCEPT !.pins = [s \in Session |-> [c \in Copy |-> IF c \in C THEN 0 ELSE @[s][c]]]]

RECURSIVE Follow(_, _, _)
Follow(d, e, c) ==
  IF c > MaxCopies THEN e
  ELSE LET was == d.list[c].role
           is == e.list[c].role
       IN Follow(d, IF was = "GONE" /\ is # "GONE" THEN OrderMaking(e, c)
                    ELSE IF was # "FREEING" /\ is = "FREEING" THEN OrderFreeing(WithoutPins(e, {c}), c)
                    ELSE e, c + 1)

Swap(d, e) ==
  LET f == Follow(d, e, 1)
      left == {c \in Copy : ~Listed(f, c)}
      g == WithoutPins(f, left)
  IN [g EXCEPT !.ordered = [c \in Copy |-> IF c \in left THEN 0 ELSE @[c]],
               !.refs = IF f.state \in {"EVICTING", "EVICTED"} THEN [s \in Session |-> 0] ELSE @]

Decided(d, state, reason, target) ==    \* an ownership or lifecycle decision, which starts a new epoch
  [d EXCEPT !.state = state, !.reason = reason, !.target = target, !.epoch = @ + 1, !.writer = None,
            !.leaving = @ /\ state \notin {"EVICTING", "EVICTED"}]

InRole(e, c, role) == [e EXCEPT !.list[c].role = role]
Left(e, c) == [e EXCEPT !.list[c] = Away]
FreeOrLeft(e, c, gone) == IF gone THEN Left(e, c) ELSE InRole(e, c, "FREEING")

GivenUp(e) ==       \* the group has no authoritative copy: incoming copies are freed and readable ones retire
  [e EXCEPT !.list = [c \in Copy |->
     CASE @[c].role = "INCOMING" -> [@[c] EXCEPT !.role = "FREEING"]
       [] @[c].role \in {"AUTHORITATIVE", "REPLICA"} -> [@[c] EXCEPT !.role = "RETIRING"]
       [] OTHER -> @[c]]]

EndState(rest) == IF rest = {} THEN "EVICTED" ELSE "EVICTING"

----------------------------------------------------------------------------
(* Transitions of writes.                                                  *)

CreateRule(d, s, n, pins) ==
  LET c == d.born + 1
      cleared == IF d.state \in Readable THEN GivenUp(Recorded(d)) ELSE d
      e == [Decided(cleared, "WRITING", "NONE", c) EXCEPT
              !.born = c, !.created = c, !.writer = s, !.leaving = FALSE,
              !.list[c] = [role |-> "INCOMING", node |-> n, absent |-> FALSE]]
  IN [Swap(d, e) EXCEPT !.pins[s][c] = pins]    \* the writer's optional pin protects the copy until its first use

CanCreate(d) ==
  \/ d.state \in {"NONE", "EVICTED", "EVICTING"}
  \/ d.state \in Readable /\ ~d.leaving /\ (\A c \in Copy : ~CanRead(d, c)) /\ Authority(d) # NoCopy

SealedRule(d, c) ==
  IF d.state = "WRITING" /\ d.target = c /\ d.list[c].role = "INCOMING"
  THEN Swap(d, InRole(Decided(d, "LOCAL", "NONE", NoCopy), c, "AUTHORITATIVE"))
  ELSE d

----------------------------------------------------------------------------
(* Transitions of moves and replicas.                                      *)

MoveRule(d, n) ==
  LET c == d.born + 1
  IN Swap(d, [Decided(d, "MIGRATING_OUT", "NONE", c) EXCEPT !.born = c,
                !.list[c] = [role |-> "INCOMING", node |-> n, absent |-> FALSE]])

Promoted(d, e, c) ==    \* `c` becomes authoritative, and the previous authoritative copy retires
  [e EXCEPT !.list = [x \in Copy |->
     CASE x = c -> [@[x] EXCEPT !.role = "AUTHORITATIVE"]
       [] x # c /\ @[x].role = "AUTHORITATIVE" -> [@[x] EXCEPT !.role = "RETIRING"]
       [] OTHER -> @[x]]]

AdoptRule(d, c) == Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c))   \* the target already has the bytes

DoneRule(d, c) ==
  IF d.list[c].role # "INCOMING" \/ d.state \notin Readable THEN d
  ELSE IF d.target = c THEN Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c))     \* the commit point
  ELSE Swap(d, InRole(d, c, "REPLICA"))

ReplicateRule(d, n) ==
  LET c == d.born + 1
  IN Swap(d, [d EXCEPT !.born = c, !.list[c] = [role |-> "INCOMING", node |-> n, absent |-> FALSE]])

DropRule(d, c) == Swap(d, InRole(d, c, "RETIRING"))

----------------------------------------------------------------------------
(* Transitions of aborts, losses, evictions and closed sessions.           *)

EndedRule(d, c, gone) ==     \* an INCOMING copy has failed or was aborted
  LET rest == IF gone THEN Others(d, c) ELSE Others(d, c) \cup {c}
      heir == Promotable(d, c)
  IN IF d.list[c].role # "INCOMING" THEN d
     ELSE IF d.state = "WRITING" /\ d.target = c
       THEN Swap(d, FreeOrLeft(Decided(d, EndState(rest), "WRITE_ENDED", NoCopy), c, gone))
     ELSE IF Moving(d) /\ d.target = c THEN
       IF Authority(d) # NoCopy
         THEN Swap(d, FreeOrLeft(Decided(d, "LOCAL", "NONE", NoCopy), c, gone))
       ELSE IF heir # NoCopy
         THEN Swap(d, InRole(FreeOrLeft(Decided(d, "LOCAL", "NONE", NoCopy), c, gone), heir, "AUTHORITATIVE"))
       ELSE Swap(d, GivenUp(FreeOrLeft(Decided(d, EndState(rest), "LOST", NoCopy), c, gone)))
     ELSE IF d.state \in Readable THEN Swap(d, FreeOrLeft(d, c, gone))
     ELSE d

GoneRule(d, c) ==            \* a copy no longer exists on its node
  LET rest == Others(d, c)
      heir == Promotable(d, c)
      role == d.list[c].role
  IN IF role = "GONE" THEN d
     ELSE IF role = "INCOMING" THEN EndedRule(d, c, TRUE)
     ELSE IF role = "AUTHORITATIVE" THEN
       IF heir # NoCopy
         THEN LET e == InRole(Left(Decided(d, "LOCAL", "NONE", NoCopy), c), heir, "AUTHORITATIVE")
              IN Swap(d, IF d.target = NoCopy THEN e ELSE InRole(e, d.target, "FREEING"))
       ELSE IF d.target # NoCopy
         THEN Swap(d, Left(Decided(d, d.state, "NONE", d.target), c))         \* the move continues without its source
       ELSE Swap(d, GivenUp(Left(Decided(d, EndState(rest), "LOST", NoCopy), c)))
     ELSE IF d.state = "EVICTING" /\ rest = {}
       THEN Swap(d, Left(Decided(d, "EVICTED", d.reason, NoCopy), c))
     ELSE Swap(d, Left(d, c))

CanEvict(d) ==
  /\ d.state \in Readable
  /\ \A c \in Copy : CanRead(d, c) => ~Pinned(d, c)
  /\ ~Referred(d)

EvictRule(d) ==
  LET stay == {c \in Copy : Listed(d, c) /\ (~Absent(d, c) \/ Pinned(d, c))}
      e == Decided(Recorded(d), EndState(stay), "EVICTED", NoCopy)
  IN Swap(d, [e EXCEPT !.list = [c \in Copy |->
       CASE ~Listed(d, c) \/ c \notin stay -> Away
         [] c \in stay /\ Pinned(d, c) -> [@[c] EXCEPT !.role = "RETIRING"]
         [] OTHER -> [@[c] EXCEPT !.role = "FREEING"]]])

EndSession(d, s) ==
  LET e == [d EXCEPT !.open[s] = FALSE, !.pins[s] = [c \in Copy |-> 0], !.refs[s] = 0]
  IN IF d.state = "WRITING" /\ d.writer = s THEN EndedRule(e, d.target, FALSE) ELSE e

----------------------------------------------------------------------------
(* Transitions of node lease expiry and rejoining.                         *)

Idle(d, c) == Sole(d, c) /\ ~Pinned(d, c) /\ ~Referred(d) /\ ~d.leaving     \* a lease's expiry skips this copy

RECURSIVE LapseCopies(_, _, _)
LapseCopies(d, n, c) ==
  IF c > MaxCopies THEN d
  ELSE LapseCopies(
    IF ~Listed(d, c) \/ d.list[c].node # n THEN d
    ELSE LET e == [d EXCEPT !.ordered[c] = 0] IN
      CASE d.list[c].role = "INCOMING" -> EndedRule(e, c, TRUE)
        [] d.list[c].role = "FREEING" -> GoneRule(e, c)
        [] OTHER -> IF Idle(d, c) THEN e ELSE [e EXCEPT !.list[c].absent = TRUE], n, c + 1)

LapseRule(d, n) ==
  LET since == IF d.unconfirmed[n] = 0 /\ \E c \in Copy : d.list[c].node = n THEN d.inc[n] ELSE d.unconfirmed[n]
  IN LapseCopies([d EXCEPT !.alive[n] = FALSE, !.ready[n] = FALSE, !.num[n] = 0, !.unconfirmed[n] = since], n, 1)

ReturnRule(d, c) ==          \* a rejoined node reports the absent copy as verified
  [d EXCEPT !.list[c].absent = FALSE, !.epoch = IF d.list[c].role = "AUTHORITATIVE" THEN @ + 1 ELSE @]

----------------------------------------------------------------------------
(* Every Tick ends with housekeeping: it frees retiring copies that are    *)
(* neither pinned nor needed, runs a deferred eviction, and deletes an     *)
(* empty record. `causes` is the set of copies whose own timer has fired.  *)

RECURSIVE TimedCopies(_, _, _), RetiredCopies(_, _)
TimedCopies(d, causes, c) ==
  IF c > MaxCopies THEN d
  ELSE TimedCopies(
    IF c \in causes /\ Absent(d, c) THEN GoneRule(d, c)
    ELSE IF c \in causes /\ d.list[c].role = "INCOMING" THEN EndedRule(d, c, FALSE)
    ELSE d, causes, c + 1)
RetiredCopies(d, c) ==
  IF c > MaxCopies THEN d
  ELSE RetiredCopies(
    IF d.list[c].role = "RETIRING" /\ ~d.list[c].absent /\ ~Pinned(d, c) /\ ~Kept(d, c)
    THEN Swap(d, InRole(d, c, "FREEING")) ELSE d, c + 1)

Settle(d) ==
  IF d.state = "EVICTED" THEN [d EXCEPT !.state = "NONE", !.reason = "NONE", !.created = NoCopy]
  ELSE IF d.leaving /\ CanEvict(d) THEN EvictRule(d)
  ELSE d

Housekeep(d, causes) == Settle(RetiredCopies(TimedCopies(d, causes, 1), 1))
=============================================================================
