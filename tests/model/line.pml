/* Runs that wait awake in their slots: the lock, its line, and everything that gets lost. */
#ifndef RUNS
#define RUNS 3
#endif
#ifndef TOKENS
#define TOKENS 1                         /* deliveries of a run: after a crash its message comes again */
#endif
#define WORKERS 0                        /* no main process holds anybody back */
#define T (RUNS*TOKENS+1)
#define RUN(t) (((t)-1)%RUNS)
#define SAME_RUN(a, b) (RUN(a) == RUN(b))
#define CALL(t) skip                     /* a hint: who waits asks again in any case */
#define LEFT(t) 1
#include "store.pml"
Store s;

/* What becomes of a delivery. */
#define OVER 0
#define ASKS 1                           /* it is about to ask, and again if it gets no answer */
#define WAITS 2                          /* it was refused, and stands in line */
#define HAS 3                            /* it has learnt that the lock is its own */
#define BODY 4
byte is[T], fencing[T];
bit done[RUNS];
byte clock, counter, bodies, last;
#define BRIEFLY 1                        /* longer than a place lives */
#define FOR_LONG 2                       /* longer than the ttl: then bodies may overlap */
byte paused[T];
bit is_lapsed[T], is_excused;
byte mishaps = MISHAPS;
byte late_ask, late_release;             /* commands whose clients have given up on them */

inline ask(t) {
  each = s.owner;
  if
  :: each == t -> acquire(s, t)
  :: else -> acquire(s, t);
     if
     :: s.owner == t -> counter++; fencing[t] = counter
     :: else ->
        if
        :: number[t] == 0 -> clock++; number[t] = clock
        :: else
        fi;
        s.awake = s.awake | BIT(t)
     fi
  fi }

inline begin(t) {
  assert(bodies == 0 || is_excused); assert(fencing[t] > last);
  last = fencing[t]; bodies++; is[t] = BODY }

inline finish(t) {                        /* who still has its lease has the lock */
  assert(s.owner == t || is_lapsed[t]); bodies--; done[RUN(t)] = 1; is[t] = OVER }

inline lapse() { is_lapsed[s.owner] = 1; s.owner = 0 }

proctype Delivery(byte t) {
end:
  do
  :: d_step { !paused[t] && (is[t] == ASKS || is[t] == WAITS &&
       (s.heir == t || IS_FREE(s) || !(s.awake & BIT(t)))) ->
       ask(t); is_lapsed[t] = 0; is[t] = (s.owner == t -> HAS : WAITS) }
  :: d_step { mishaps && is[t] == ASKS -> mishaps--; ask(t) }            /* the answer is lost */
  :: d_step { mishaps && is[t] == ASKS && !late_ask -> mishaps--; late_ask = t }
  :: d_step { late_ask == t -> ask(t); late_ask = 0 }
  :: d_step { !paused[t] && is[t] == HAS ->
       if
#ifndef TRUSTS_LATE_ANSWERS
       :: is_lapsed[t] -> is[t] = ASKS                                   /* too late an answer */
#endif
       :: else -> begin(t)
       fi }
  :: d_step { !paused[t] && is[t] == BODY -> finish(t); release(s, t) }
  :: d_step { mishaps && is[t] == BODY && !paused[t] -> mishaps--; finish(t) }
  :: d_step { mishaps && is[t] == BODY && !paused[t] && !late_release -> mishaps--; finish(t); late_release = t }
  :: d_step { late_release == t -> release(s, t); late_release = 0 }
  :: d_step { mishaps && is[t] == WAITS && !paused[t] ->                 /* its patience is over */
       mishaps--; done[RUN(t)] = 1; is[t] = OVER; leave_line(s, t); release(s, t) }
  :: d_step { mishaps && is[t] != OVER -> mishaps--;                     /* it is killed */
       if
       :: is[t] == BODY -> bodies--
       :: else
       fi;
       if
       :: t+RUNS < T -> is[t+RUNS] = ASKS; number[t+RUNS] = number[t]
       :: else -> done[RUN(t)] = 1
       fi;
       is[t] = OVER; paused[t] = 0 }
  :: d_step { mishaps && is[t] != OVER && !paused[t] -> mishaps--; paused[t] = BRIEFLY }
  :: d_step { paused[t] == BRIEFLY -> paused[t] = FOR_LONG; is_excused = 1 }
  :: d_step { paused[t] -> paused[t] = 0 }
  od }

proctype Time() {
end:
  do
  :: d_step { s.owner && (is[s.owner] == OVER || paused[s.owner] == FOR_LONG) -> lapse() }
  :: d_step { s.heir && (is[s.heir] == OVER || paused[s.heir]) -> s.heir = 0 }
  :: d_step { s.awake ->
       for (each : 1 .. T-1) {
         if
         :: is[each] == OVER || paused[each] -> s.awake = s.awake & ~BIT(each)
         :: else
         fi
       }
       skip }
  :: timeout -> assert(done[0] && done[1] && done[RUNS-1]); break
  od }

init { atomic {
  byte t;
  for (t : 1 .. RUNS) { is[t] = ASKS }
  for (t : 1 .. T-1) { run Delivery(t) }
  run Time() } }
