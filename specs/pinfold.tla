------------------------------- MODULE pinfold -------------------------------
(***************************************************************************)
(* pinfold's ownership protocol for one group, with one directory, several *)
(* nodes and sessions, and a network that loses, duplicates and reorders   *)
(* messages.                                                               *)
(*                                                                         *)
(* Read glossary.md and protocol.md first. A group has a list of copies,   *)
(* each with a role. Only the directory assigns roles, and only nodes      *)
(* access data. The directory sends numbered orders, and nodes report      *)
(* completed facts.                                                        *)
(*                                                                         *)
(* `msgs` only grows. A message may be received at any time, any number of *)
(* times, or never, which models loss, duplication and reordering. `left`  *)
(* holds the remaining budget of each action that would otherwise make the *)
(* model infinite. specs/tla.md lists what the model omits.                *)
(***************************************************************************)
EXTENDS pinfold_rows

CONSTANTS MaxPins,      \* most pins of one session on a copy, and most refs on the group
          MaxTouch,     \* most concurrent readers of one copy
          Budget        \* the initial value of `left`

VARIABLES dir,          \* the directory's state (see pinfold_rows)
          node,         \* per node: boot, inc, term, num, reg, fenced, has
          msgs,         \* every message that was ever sent
          left          \* the remaining budgets
vars == <<dir, node, msgs, left>>

(* A node's state for one copy. `ph` is the phase:                         *)
(*   written by a client  reserved -> storing -> stored -> verifying       *)
(*   fetched from a node  asked -> filling -> checking                     *)
(*   then, in both cases  verified | failed -> freeing -> none             *)
(* `touch` counts the storage operations and readers that are using the    *)
(* bytes. `serve` is the set of target copies for which this copy is being *)
(* read. `bad` means that the copy has failed and is never retried.        *)
Nothing == [ph |-> "none", touch |-> 0, serve |-> {}, bad |-> FALSE]
NewBoot(b) == [boot |-> b, inc |-> 0, term |-> 0, num |-> 0, reg |-> FALSE, over |-> 0, fenced |-> FALSE,
               has |-> [c \in Copy |-> Nothing]]

Condition(ph) == CASE ph = "none" -> "none" [] ph = "verified" -> "verified" [] ph = "freeing" -> "freeing"
                   [] OTHER -> "reserved"

Fact(n, f, c) == [k |-> "fact", n |-> n, inc |-> node[n].inc, f |-> f, c |-> c]
Register(n, b, over) == [k |-> "register", n |-> n, boot |-> b, over |-> over]

Init ==     \* every node is registered and has sent its first inventory; every session is open
  /\ dir = [term |-> 1, state |-> "NONE", reason |-> "NONE", epoch |-> 0, leaving |-> FALSE, target |-> NoCopy,
            writer |-> None, created |-> NoCopy, born |-> 0, list |-> [c \in Copy |-> Away],
            pins |-> [s \in Session |-> [c \in Copy |-> 0]], refs |-> [s \in Session |-> 0],
            open |-> [s \in Session |-> TRUE],
            alive |-> [n \in Node |-> TRUE], inc |-> [n \in Node |-> 1], boot |-> [n \in Node |-> 1],
            unconfirmed |-> [n \in Node |-> 0],
            ready |-> [n \in Node |-> TRUE], num |-> [n \in Node |-> 0], ordered |-> [c \in Copy |-> 0],
            out |-> {}]
  /\ node = [n \in Node |-> [NewBoot(1) EXCEPT !.inc = 1, !.term = 1, !.reg = TRUE]]
  /\ msgs = {}
  /\ left = Budget

----------------------------------------------------------------------------
(* Directory steps. State is durable before any message is sent.           *)

Decide(d) == dir' = [d EXCEPT !.out = {}] /\ msgs' = msgs \cup d.out /\ UNCHANGED node
Free == UNCHANGED left
Spend(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]
Usable(n) == dir.alive[n] /\ dir.ready[n]
SomeSession == \E s \in Session : dir.open[s]

(* Commands. Each is applied exactly once, so the model omits sequence     *)
(* numbers and responses.                                                  *)

Create(s, n, pins) == /\ dir.open[s] /\ CanCreate(dir) /\ Usable(n) /\ dir.born < MaxCopies
                      /\ Spend("create") /\ Decide(CreateRule(dir, s, n, pins))

Pin(s, c) == /\ dir.open[s] /\ dir.state \in Readable /\ ~dir.leaving /\ CanRead(dir, c)
             /\ dir.pins[s][c] < MaxPins
             /\ Free /\ Decide([dir EXCEPT !.pins[s][c] = @ + 1])

Unpin(s, c) == /\ dir.pins[s][c] > 0
               /\ Free /\ Decide([dir EXCEPT !.pins[s][c] = @ - 1])

Ref(s) == /\ dir.open[s] /\ dir.state \in Readable /\ ~dir.leaving /\ \E c \in Copy : CanRead(dir, c)
          /\ dir.refs[s] < MaxPins
          /\ Free /\ Decide([dir EXCEPT !.refs[s] = @ + 1])

Unref(s) == /\ dir.refs[s] > 0
            /\ Free /\ Decide([dir EXCEPT !.refs[s] = @ - 1])

Evict == SomeSession /\ CanEvict(dir) /\ Free /\ Decide(EvictRule(dir))

EvictWaiting == /\ SomeSession /\ dir.state \in Readable \cup {"WRITING"} /\ ~CanEvict(dir) /\ ~dir.leaving
                /\ Free /\ Decide([Recorded(dir) EXCEPT !.leaving = TRUE])

There(n) == {c \in Copy : /\ dir.list[c].role \notin {"GONE", "FREEING"}
                          /\ dir.list[c].node = n /\ c >= dir.created}
Adoptable(n) == {c \in There(n) : dir.list[c].role \in {"REPLICA", "RETIRING"} /\ ~dir.list[c].absent}
MayMove(allow) == /\ dir.state = "LOCAL" /\ ~dir.leaving /\ AuthorityPresent(dir)
                  /\ allow \/ \A c \in Copy : CanRead(dir, c) => ~Pinned(dir, c)

Move(n, allow) == /\ SomeSession /\ Usable(n) /\ MayMove(allow) /\ There(n) = {} /\ dir.born < MaxCopies
                  /\ Spend("move") /\ Decide(MoveRule(dir, n))

Adopt(n, allow) == /\ SomeSession /\ Usable(n) /\ MayMove(allow) /\ Adoptable(n) # {}
                   /\ Spend("move") /\ Decide(AdoptRule(dir, Least(Adoptable(n))))

CancelMove == /\ SomeSession /\ Moving(dir) /\ Authority(dir) # NoCopy
              /\ Free /\ Decide(EndedRule(dir, dir.target, FALSE))

Replicate(n) == /\ SomeSession /\ Usable(n) /\ dir.state \in Readable /\ ~dir.leaving /\ AuthorityPresent(dir)
                /\ There(n) = {} /\ dir.born < MaxCopies
                /\ Spend("replicate") /\ Decide(ReplicateRule(dir, n))

DropReplica(c) == /\ SomeSession /\ dir.state \in Readable /\ dir.list[c].role = "REPLICA"
                  /\ Referred(dir) => \E e \in Copy \ {c} : CanRead(dir, e)
                  /\ Free /\ Decide(DropRule(dir, c))

CloseSession(s) == dir.open[s] /\ Spend("close") /\ Decide(EndSession(dir, s))

(* Timers. The model has no clock, so any timer may fire at any moment.    *)

Tick == Free /\ Decide(Housekeep(dir, {}))

Expire(s) == dir.open[s] /\ Spend("close") /\ Decide(Housekeep(EndSession(dir, s), {}))

Deadline(c) == dir.list[c].role = "INCOMING" /\ Free /\ Decide(Housekeep(dir, {c}))

AbsentLimit(c) == /\ dir.list[c].absent \/ (Absent(dir, c) /\ ~dir.alive[dir.list[c].node])
                  /\ Free /\ Decide(Housekeep(dir, {c}))

Lapse(n) == dir.alive[n] /\ Spend("lapse") /\ Decide(Housekeep(LapseRule(dir, n), {}))

Restart ==      \* the directory loses its volatile state and starts a new term
  /\ Spend("restart")
  /\ Decide([dir EXCEPT !.term = @ + 1, !.ready = [n \in Node |-> FALSE], !.num = [n \in Node |-> 0],
                        !.ordered = [c \in Copy |-> 0]])

----------------------------------------------------------------------------
(* The directory's handlers of node messages.                              *)

Current(m) == dir.alive[m.n] /\ dir.inc[m.n] = m.inc

Refused(n, inc) ==      \* a report from another incarnation is refused, and its sender is told why
  IF dir.alive[n] /\ inc < dir.inc[n]
  THEN {[k |-> "fenced", n |-> n, term |-> dir.term, inc |-> inc, boot |-> dir.boot[n]]}
  ELSE {[k |-> "again", n |-> n, term |-> dir.term, inc |-> inc]}

Refuse(n, inc) == Free /\ Decide([dir EXCEPT !.out = Refused(n, inc)])

StaleReport(m) == m.k \in {"fact", "inventory"} /\ ~Current(m) /\ Refuse(m.n, m.inc)

HearFact(m) ==
  /\ m.k = "fact" /\ Current(m)
  /\ IF Listed(dir, m.c) /\ dir.list[m.c].node = m.n
     THEN /\ Free
          /\ Decide(CASE m.f = "sealed" -> SealedRule(dir, m.c)
                      [] m.f = "done" -> DoneRule(dir, m.c)
                      [] m.f = "failed" -> EndedRule(dir, m.c, FALSE)
                      [] m.f = "freed" -> GoneRule(dir, m.c))
     ELSE /\ m.f \in {"sealed", "done"} /\ ~Listed(dir, m.c)
          /\ Spend("hear") /\ Decide(FreeUnknown(dir, m.n, m.c))

(* Reconcile one copy with an inventory. A copy's presence always counts.  *)
(* Its absence or freeing counts only if the inventory is from this term   *)
(* and was taken after the last order about the copy. "reserved" proves    *)
(* nothing, because the copy may have been verified since.                 *)
Compare(d, c, cond, counts) ==
  LET role == d.list[c].role IN
  CASE cond = "none" ->
         IF counts THEN GoneRule(d, c)
         ELSE IF role = "FREEING" THEN OrderFreeing(d, c)
         ELSE IF role = "INCOMING" THEN OrderMaking(d, c) ELSE d
    [] cond # "none" /\ role = "FREEING" -> IF cond = "freeing" THEN d ELSE OrderFreeing(d, c)
    [] cond = "verified" /\ role = "INCOMING" -> IF d.state = "WRITING" THEN SealedRule(d, c) ELSE DoneRule(d, c)
    [] cond = "verified" /\ role \notin {"INCOMING", "FREEING"} -> IF d.list[c].absent THEN ReturnRule(d, c) ELSE d
    [] cond \in {"reserved", "freeing"} /\ role = "INCOMING" ->
         IF cond = "freeing" /\ counts THEN EndedRule(d, c, FALSE) ELSE d
    [] OTHER -> IF cond = "freeing" /\ counts THEN GoneRule(d, c) ELSE d

RECURSIVE CompareFrom(_, _, _), FreeStrangers(_, _, _)
CompareFrom(d, m, c) ==
  IF c > MaxCopies THEN d
  ELSE CompareFrom(IF Listed(d, c) /\ d.list[c].node = m.n
                   THEN Compare(d, c, m.has[c], m.term = d.term /\ m.num >= d.ordered[c]) ELSE d, m, c + 1)
FreeStrangers(d, m, c) ==
  IF c > MaxCopies THEN d
  ELSE FreeStrangers(IF m.has[c] \in {"reserved", "verified"} /\ ~(Listed(d, c) /\ d.list[c].node = m.n)
                     THEN FreeUnknown(d, m.n, c) ELSE d, m, c + 1)

HearInventory(m) ==
  /\ m.k = "inventory" /\ Current(m)
  /\ LET d == FreeStrangers(CompareFrom(dir, m, 1), m, 1)
     IN Spend("hear") /\ Decide(IF m.term = dir.term THEN [d EXCEPT !.ready[m.n] = TRUE, !.unconfirmed[m.n] = 0] ELSE d)

HearRegister(m) ==
  /\ m.k = "register"
  /\ LET n == m.n
         Welcome(d) == [d EXCEPT !.out = @ \cup {[k |-> "registered", n |-> n, term |-> d.term, boot |-> m.boot,
                                                  inc |-> d.inc[n]]}]
         stalled == dir.boot[n] = m.boot /\ dir.unconfirmed[n] = dir.inc[n]     \* this process had confirmed its copies
     IN IF dir.alive[n] /\ dir.boot[n] = m.boot THEN Free /\ Decide(Welcome(dir))
        ELSE IF dir.boot[n] # m.boot /\ (dir.alive[n] \/ m.over # dir.inc[n])  \* a new process must name the incarnation it replaces, which must have expired
        THEN Free /\ Decide([dir EXCEPT !.out = {[k |-> "taken", n |-> n, term |-> dir.term, boot |-> m.boot,
                                                 inc |-> dir.inc[n]]}])
        ELSE /\ Spend("register")
             /\ Decide(Welcome([dir EXCEPT !.alive[n] = TRUE, !.inc[n] = @ + 1, !.boot[n] = m.boot, !.num[n] = 0,
                                           !.unconfirmed[n] = IF stalled THEN 0 ELSE @]))

HearHeartbeat(n, inc, term) ==
  IF dir.alive[n] /\ inc = dir.inc[n]
  THEN /\ ~dir.ready[n] \/ term # dir.term
       /\ left.tell > 0 /\ Free       \* the directory requests an inventory
       /\ Decide([dir EXCEPT !.out = {[k |-> "ask", n |-> n, term |-> dir.term, inc |-> dir.inc[n]]}])
  ELSE Refuse(n, inc)

Heartbeat(n) == node[n].reg /\ ~node[n].fenced /\ HearHeartbeat(n, node[n].inc, node[n].term)

----------------------------------------------------------------------------
(* Node steps. A node changes only its own state and sends messages.       *)

Says(n, x, out) == /\ node' = [node EXCEPT ![n] = x] /\ msgs' = msgs \cup out /\ UNCHANGED dir

Inventory(n, x) ==      \* failed copies are sent as separate facts, because an inventory has no "failed" condition
  {[k |-> "inventory", n |-> n, inc |-> x.inc, term |-> x.term, num |-> x.num,
    has |-> [c \in Copy |-> Condition(x.has[c].ph)]]}
  \cup {[k |-> "fact", n |-> n, inc |-> x.inc, f |-> "failed", c |-> c] : c \in {e \in Copy : x.has[e].bad}}

Told(n, x, out) == out \cup IF x.reg THEN Inventory(n, x) ELSE {}

Adopted(x, term, inc) == IF x.term = term /\ x.inc = inc THEN x ELSE [x EXCEPT !.term = term, !.inc = inc, !.num = 0]

Passes(x, m) == /\ ~x.fenced /\ m.inc = x.inc
                /\ m.term > x.term \/ (m.term = x.term /\ m.num > x.num)

TakeOrder(m) ==         \* FENCE-1: accept only an order for this incarnation that is newer than the last one
  /\ m.k = "order" /\ Passes(node[m.n], m)
  /\ LET n == m.n
         c == m.c
         x == [Adopted(node[n], m.term, m.inc) EXCEPT !.num = m.num]
         ph == x.has[c].ph
         y == CASE m.op = "reserve" /\ ph = "none" -> [x EXCEPT !.has[c].ph = "reserved"]
                [] m.op = "fetch" /\ ph = "none" -> [x EXCEPT !.has[c].ph = "asked"]
                [] m.op = "free" /\ ph # "none" -> [x EXCEPT !.has[c].ph = "freeing"]
                [] OTHER -> x
         tells == CASE m.op = "fetch" /\ ph = "none" -> {[k |-> "read", n |-> m.at, src |-> m.src, c |-> c]}
                    [] m.op = "free" /\ ph = "none" -> {Fact(n, "freed", c)}
                    [] m.op # "free" /\ x.has[c].bad -> {Fact(n, "failed", c)}
                    [] m.op # "free" /\ ph = "verified" -> {Fact(n, IF m.op = "reserve" THEN "sealed" ELSE "done", c)}
                    [] OTHER -> {}
     IN Says(n, y, IF m.term > node[n].term THEN Told(n, y, tells) ELSE tells) /\ Free

(* A client writes a copy in four steps, and may abort at any time. The    *)
(* budget `twist` bounds the retries and failures of writes and fetches.   *)

Has(n, c, ph) == ~node[n].fenced /\ node[n].has[c].ph = ph
Turns(n, c, ph, touch, out) == Says(n, [node[n] EXCEPT !.has[c].ph = ph, !.has[c].touch = touch], out)

Fails(n, c) == Says(n, [node[n] EXCEPT !.has[c].ph = "failed", !.has[c].bad = TRUE], {Fact(n, "failed", c)})

Write(n, c) == Has(n, c, "reserved") /\ Turns(n, c, "storing", 1, {}) /\ Free
WriteAgain(n, c) == Has(n, c, "stored") /\ Turns(n, c, "storing", 1, {}) /\ Spend("twist")
Stored(n, c) == Has(n, c, "storing") /\ Turns(n, c, "stored", 0, {}) /\ Free
EndWrite(n, c) == Has(n, c, "stored") /\ Turns(n, c, "verifying", 1, {}) /\ Free
Verified(n, c) == Has(n, c, "verifying") /\ Turns(n, c, "verified", 0, {Fact(n, "sealed", c)}) /\ Free
EndWriteAgain(n, c) == Has(n, c, "verified") /\ Says(n, node[n], {Fact(n, "sealed", c)}) /\ Spend("twist")

AbortWrite(n, c) ==
  /\ ~node[n].fenced /\ node[n].has[c].ph \in {"reserved", "storing", "stored", "verifying"} /\ Spend("twist")
  /\ Fails(n, c)

(* A fetch: the source serves a read under a guard, and the target stores  *)
(* and verifies the blocks.                                                *)

ServeRead(m) ==
  /\ m.k = "read" /\ ~node[m.n].fenced
  /\ LET h == node[m.n].has[m.src] IN
     \/ /\ h.ph = "verified" /\ m.c \notin h.serve
        /\ Says(m.n, [node[m.n] EXCEPT !.has[m.src].serve = @ \cup {m.c}], {}) /\ Free
     \/ /\ h.ph \in {"none", "failed", "freeing"}
        /\ Says(m.n, node[m.n], {[k |-> "refused", c |-> m.c]}) /\ Free

Served(n, c, t) ==
  /\ ~node[n].fenced /\ t \in node[n].has[c].serve /\ Free
  /\ Says(n, [node[n] EXCEPT !.has[c].serve = @ \ {t}], {[k |-> "blocks", c |-> t]})

BlocksCame(m) == m.k = "blocks" /\ \E n \in Node : Has(n, m.c, "asked") /\ Turns(n, m.c, "filling", 1, {}) /\ Free
Filled(n, c) == Has(n, c, "filling") /\ Turns(n, c, "checking", 1, {}) /\ Free
Checked(n, c) == Has(n, c, "checking") /\ Turns(n, c, "verified", 0, {Fact(n, "done", c)}) /\ Free
SourceRefused(m) == /\ m.k = "refused"
                    /\ \E n \in Node : Has(n, m.c, "asked") /\ Fails(n, m.c) /\ Free

JobDeadline(n, c) ==
  /\ ~node[n].fenced /\ node[n].has[c].ph \in {"asked", "filling", "checking"} /\ Spend("twist")
  /\ Fails(n, c)

(* Guards: a node frees bytes only when they are not in use (USE-1).       *)

ReaderComes(n, c) ==
  /\ ~node[n].fenced /\ node[n].has[c].ph = "verified" /\ node[n].has[c].touch < MaxTouch
  /\ Says(n, [node[n] EXCEPT !.has[c].touch = @ + 1], {}) /\ Free

ReaderGoes(n, c) ==
  /\ ~node[n].fenced /\ node[n].has[c].ph = "verified" /\ node[n].has[c].touch > 0
  /\ Says(n, [node[n] EXCEPT !.has[c].touch = @ - 1], {}) /\ Free

AccessEnds(n, c) ==      \* a storage operation or reader finishes after its copy failed or began freeing
  /\ ~node[n].fenced /\ node[n].has[c].ph \in {"failed", "freeing"} /\ node[n].has[c].touch > 0
  /\ Says(n, [node[n] EXCEPT !.has[c].touch = @ - 1], {}) /\ Free

Released(n, c) ==
  /\ ~node[n].fenced /\ node[n].has[c].ph = "freeing" /\ node[n].has[c].touch = 0 /\ node[n].has[c].serve = {}
  /\ Says(n, [node[n] EXCEPT !.has[c] = Nothing], {Fact(n, "freed", c)}) /\ Free

(* Registration, inventories and crashes.                                  *)

TellInventory(n) == /\ node[n].reg /\ ~node[n].fenced /\ Spend("tell")
                    /\ Says(n, node[n], Inventory(n, node[n]))

TakeRegistered(m) ==
  /\ m.k = "registered"
  /\ LET x == node[m.n]
         y == [Adopted(x, m.term, m.inc) EXCEPT !.reg = TRUE]
     IN /\ ~x.fenced /\ m.boot = x.boot /\ m.inc >= x.inc /\ m.term >= x.term
        /\ ~(x.reg /\ x.term = m.term /\ x.inc = m.inc)
        /\ Says(m.n, y, Told(m.n, y, {})) /\ Free

TakeAsk(m) ==
  /\ m.k = "ask" /\ ~node[m.n].fenced /\ m.inc = node[m.n].inc /\ m.term >= node[m.n].term
  /\ LET y == Adopted(node[m.n], m.term, m.inc)
     IN Says(m.n, y, Told(m.n, y, {})) /\ Spend("tell")

ComeBack(m) == /\ node[m.n].reg /\ m.term >= node[m.n].term
               /\ Says(m.n, [node[m.n] EXCEPT !.reg = FALSE], {Register(m.n, node[m.n].boot, node[m.n].over)})

TakeAgain(m) == m.k = "again" /\ ~node[m.n].fenced /\ m.inc = node[m.n].inc /\ ComeBack(m) /\ Free

TakeFenced(m) ==
  /\ m.k = "fenced" /\ ~node[m.n].fenced /\ m.inc = node[m.n].inc /\ Free
  /\ IF m.boot = node[m.n].boot THEN ComeBack(m) ELSE Says(m.n, [node[m.n] EXCEPT !.fenced = TRUE], {})

OnNameTaken(m) ==         \* the name is taken: a new process claims it, and a previously registered one is fenced
  /\ m.k = "taken" /\ Free
  /\ LET x == node[m.n] IN
     /\ ~x.fenced /\ m.boot = x.boot /\ ~x.reg /\ m.inc > x.over /\ m.inc > x.inc
     /\ IF x.inc > 0 THEN Says(m.n, [x EXCEPT !.fenced = TRUE], {})
        ELSE Says(m.n, [x EXCEPT !.over = m.inc], {Register(m.n, x.boot, m.inc)})

Crash(n) == LET b == node[n].boot + 1 IN Spend("crash") /\ Says(n, NewBoot(b), {Register(n, b, 0)})

----------------------------------------------------------------------------
DoHearFact == \E m \in msgs : HearFact(m)
DoHearInventory == \E m \in msgs : HearInventory(m)
DoHearRegister == \E m \in msgs : HearRegister(m)
DoStaleReport == \E m \in msgs : StaleReport(m)
DoTakeOrder == \E m \in msgs : TakeOrder(m)
DoServeRead == \E m \in msgs : ServeRead(m)
DoBlocksCame == \E m \in msgs : BlocksCame(m)
DoSourceRefused == \E m \in msgs : SourceRefused(m)
DoTakeRegistered == \E m \in msgs : TakeRegistered(m)
DoTakeAsk == \E m \in msgs : TakeAsk(m)
DoTakeAgain == \E m \in msgs : TakeAgain(m)
DoTakeFenced == \E m \in msgs : TakeFenced(m)
DoOnNameTaken == \E m \in msgs : OnNameTaken(m)
DoServed == \E n \in Node, c \in Copy : \E t \in node[n].has[c].serve : Served(n, c, t)

Messages == \/ DoHearFact \/ DoHearInventory \/ DoHearRegister \/ DoStaleReport \/ DoTakeOrder \/ DoServeRead
            \/ DoBlocksCame \/ DoSourceRefused \/ DoTakeRegistered \/ DoTakeAsk \/ DoTakeAgain \/ DoTakeFenced
            \/ DoOnNameTaken

Commands == \/ \E s \in Session : \/ \E n \in Node, pins \in 0..1 : Create(s, n, pins)
                                  \/ \E c \in Copy : Pin(s, c) \/ Unpin(s, c)
                                  \/ Ref(s) \/ Unref(s) \/ CloseSession(s)
            \/ Evict \/ EvictWaiting \/ CancelMove
            \/ \E n \in Node : Replicate(n) \/ \E allow \in BOOLEAN : Move(n, allow) \/ Adopt(n, allow)
            \/ \E c \in Copy : DropReplica(c)

Times == \/ Tick \/ Restart
         \/ \E s \in Session : Expire(s)
         \/ \E c \in Copy : Deadline(c) \/ AbsentLimit(c)
         \/ \E n \in Node : Lapse(n) \/ Heartbeat(n) \/ TellInventory(n) \/ Crash(n)

AtNodes == \/ \E n \in Node, c \in Copy :
                \/ Write(n, c) \/ WriteAgain(n, c) \/ Stored(n, c) \/ EndWrite(n, c) \/ EndWriteAgain(n, c) \/ Verified(n, c)
                \/ AbortWrite(n, c)
                \/ Filled(n, c) \/ Checked(n, c) \/ JobDeadline(n, c)
                \/ ReaderComes(n, c) \/ ReaderGoes(n, c) \/ AccessEnds(n, c) \/ Released(n, c)
           \/ DoServed

Next == Messages \/ Commands \/ Times \/ AtNodes
Spec == Init /\ [][Next]_vars

----------------------------------------------------------------------------
(* Safety invariants, named as in invariants.md.                           *)

TypeOK ==
  /\ dir.state \in {"NONE", "WRITING", "LOCAL", "MIGRATING_OUT", "EVICTING", "EVICTED"}
  /\ dir.out = {} /\ dir.born \in 0..MaxCopies /\ dir.target \in 0..dir.born
  /\ dir.pins \in [Session -> [Copy -> Nat]] /\ dir.refs \in [Session -> Nat] /\ dir.open \in [Session -> BOOLEAN]
  /\ dir.ordered \in [Copy -> Nat] /\ dir.num \in [Node -> Nat] /\ dir.inc \in [Node -> Nat] /\ dir.boot \in [Node -> Nat]
  /\ dir.alive \in [Node -> BOOLEAN] /\ dir.ready \in [Node -> BOOLEAN] /\ dir.unconfirmed \in [Node -> Nat]
  /\ dir.list \in [Copy -> [role : {"GONE", "INCOMING", "AUTHORITATIVE", "REPLICA", "RETIRING", "FREEING"},
                           node : Node \cup {None}, absent : BOOLEAN]]
  /\ \A c \in Copy : c > dir.born => ~Listed(dir, c)
  /\ \A n \in Node, c \in Copy : node[n].has[c].ph \in
       {"none", "reserved", "storing", "stored", "verifying", "asked", "filling", "checking", "verified", "failed", "freeing"}

OWN1 == Cardinality({c \in Copy : dir.list[c].role = "AUTHORITATIVE"}) <= 1

MOVE1 ==        \* the group's state agrees with the roles of its copies
  LET roles == {dir.list[c].role : c \in Copy} \ {"GONE"} IN
  CASE dir.state \in {"NONE", "EVICTED"} -> roles = {}
    [] dir.state = "WRITING" -> dir.list[dir.target].role = "INCOMING" /\ roles \cap {"AUTHORITATIVE", "REPLICA"} = {}
    [] dir.state = "LOCAL" -> Authority(dir) # NoCopy /\ dir.target = NoCopy
    [] dir.state = "MIGRATING_OUT" -> dir.list[dir.target].role = "INCOMING"
    [] dir.state = "EVICTING" -> roles # {} /\ roles \subseteq {"RETIRING", "FREEING"}

SameBoot(n) == dir.alive[n] /\ dir.boot[n] = node[n].boot

COPY2 ==        \* every readable or retiring copy that is not absent is verified on its node
  \A c \in Copy : LET e == dir.list[c] IN
    (e.role \in {"AUTHORITATIVE", "REPLICA", "RETIRING"} /\ ~Absent(dir, c) /\ SameBoot(e.node)) =>
      node[e.node].has[c].ph = "verified"

HOLD1 == \A s \in Session : /\ ~dir.open[s] => dir.refs[s] = 0 /\ \A c \in Copy : dir.pins[s][c] = 0
                            /\ dir.refs[s] > 0 => dir.state \in Readable \cup {"WRITING"}
                            /\ \A c \in Copy : dir.pins[s][c] > 0 => Listed(dir, c)

USE1 == /\ \A c \in Copy : Pinned(dir, c) => dir.list[c].role # "FREEING"
        /\ \A n \in Node, c \in Copy : node[n].has[c].ph = "none" => node[n].has[c].touch = 0 /\ node[n].has[c].serve = {}

FENCE1 == \A n \in Node : /\ node[n].inc <= dir.inc[n] /\ node[n].term <= dir.term
                          /\ ~node[n].fenced      \* each name has one process at a time here, so no live node is replaced

Safe == TypeOK /\ OWN1 /\ MOVE1 /\ COPY2 /\ HOLD1 /\ USE1 /\ FENCE1

(* Safety properties of steps.                                             *)

Owner(d) == IF Authority(d) = NoCopy THEN <<None, 0>>
            ELSE LET n == d.list[Authority(d)].node IN <<n, d.list[Authority(d)].absent>>

EPOCH1 == [][/\ dir'.epoch >= dir.epoch /\ dir'.term >= dir.term /\ dir'.born >= dir.born
             /\ \A n \in Node : dir'.inc[n] >= dir.inc[n]
             /\ (Authority(dir') # Authority(dir)) => dir'.epoch > dir.epoch]_vars

COPY3 == [][\A c \in Copy : /\ dir.list[c].role = "FREEING" => dir'.list[c].role \in {"FREEING", "GONE"}
                            /\ (c <= dir.born /\ ~Listed(dir, c)) => ~Listed(dir', c)]_vars

INV1 ==         \* a copy that is verified on a currently registered node stays in the record
  [][\A c \in Copy : LET e == dir.list[c] IN
       (/\ e.role \in {"AUTHORITATIVE", "REPLICA", "RETIRING"} /\ ~Absent(dir, c) /\ SameBoot(e.node)
        /\ node[e.node].inc = dir.inc[e.node] /\ node[e.node].has[c].ph = "verified"
        /\ dir'.alive[e.node] /\ dir'.inc[e.node] = dir.inc[e.node]) => Listed(dir', c)]_vars

NUMBER1 == [][\A n \in Node : node'[n].boot = node[n].boot =>
               \/ node'[n].inc > node[n].inc \/ node'[n].term > node[n].term
               \/ node'[n].inc = node[n].inc /\ node'[n].term = node[n].term /\ node'[n].num >= node[n].num]_vars

USE2 == [][\A n \in Node, c \in Copy : (node'[n].boot = node[n].boot /\ node[n].has[c].ph # "none"
              /\ node'[n].has[c].ph = "none") => node[n].has[c].touch = 0 /\ node[n].has[c].serve = {}]_vars

USE3 ==         \* a pinned copy is not freed
  [][\A c \in Copy : (/\ dir.list[c].role \in {"AUTHORITATIVE", "REPLICA", "RETIRING"}
                     /\ \E s \in Session : dir.pins[s][c] > 0 /\ dir'.open[s]) => dir'.list[c].role # "FREEING"]_vars
=============================================================================
