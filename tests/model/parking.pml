/* Runs that wait without a slot: each worker's main process holds them back, and is called.
 *
 * Every worker has one slot; who has none stands in the pool's own queue. With LONG_LINE, each run
 * has precedence, and the slot is the one that its line may take out of turn. */
#ifndef LONG_LINE
#define LONG_LINE 0
#endif
#ifndef RUNS
#define RUNS 3
#endif
#ifndef TOKENS
#define TOKENS 2                         /* that a run can have at once */
#endif
#define WORKERS 2
#define T (RUNS*TOKENS+1)
#define RUN(t) (((t)-1)%RUNS)
#define SAME_RUN(a, b) (RUN(a) == RUN(b))
#define CALL(t) if :: is[t] != KILLED -> calls[at[t]] = calls[at[t]] | BIT(t) :: else fi
#define LEFT(t) (!done[RUN(t)])
#define BUSY_ELSEWHERE 255
#define NEW 254
#define KEPT 253                         /* a slot stays free for the next run of the line */

/* What becomes of a delivery. OVER: only the store may still know its owner token. */
#define OVER 0
#define PARKED 1                         /* parked in the main process */
#define SENT 2                           /* in the pool, without a slot */
#define STAYS 3                          /* in its slot, awake in line for a second */
#define BODY 4
#define LEAVES 5                         /* its lock is free, its slot not yet */
#define KILLED 6
byte is[T], at[T];
byte message[RUNS];                      /* in the queue: its number in line, NEW, or 0: none */
bit done[RUNS];                          /* it has ended, and left its mark */
byte clock;

/* lines.py and reporter.py, in each main process */
byte parked[WORKERS];                    /* whom it has parked */
byte calls[WORKERS];                     /* its wake-ups */
bit is_due[WORKERS];                      /* job: report who waits */
byte declines[WORKERS];                  /* jobs: decline for these */
byte reporting[WORKERS];                   /* on its way to the store; bit 0: something is */
bit way[WORKERS];                        /* with it: another run is on its way to the lock */
bit left_free[WORKERS];                  /* it has let its turn pass: WorkerLines.give_way */
byte sent[WORKERS];                      /* the last run that went to the pool */
bit is_heir[WORKERS];                    /* the lock was set aside for that run */
byte without_slot[WORKERS];              /* a run that was called without one */
byte keeps_turn[WORKERS];                /* the same, but the lock still waits for it */
byte slot[WORKERS];                      /* who has it */

byte mishaps = MISHAPS;                  /* of any kind */
bit is_excused;                          /* something was lost: a hand-over may lapse */
byte bodies;
hidden byte w;
#include "store.pml"
Store s;

#define IN_POOL(t) (is[t] >= SENT && is[t] <= LEAVES)
#define IS_REMEMBERED(t) (s.owner == t || s.heir == t || BIT(t) & (s.awake | s.queued | s.listed[0] | \
  s.listed[1] | s.listed[2] | calls[0] | calls[1] | declines[0] | declines[1] | reporting[0] | reporting[1]))
#define IS_ONE_ON_ITS_WAY(p) (sent[p] && !is_heir[p] && (is[sent[p]] == SENT || is[sent[p]] == LEAVES))
#ifdef SHOWS_WITHOUT_A_SLOT
#define WAITING(p) parked[p]
#elif defined(REPORTS_A_PASSED_TURN)
#define WAITING(p) (without_slot[p] -> 0 : parked[p])
#else
#define WAITING(p) (without_slot[p] || left_free[p] -> 0 : parked[p])   /* WorkerLines.report */
#endif
#define HAS_TO_REPORT(p) (!reporting[p] && (is_due[p] || WAITING(p) != s.listed[p] || \
  (WAITING(p) && IS_FREE(s) && !IS_ONE_ON_ITS_WAY(p))))   /* a second is over */
#define MAY_GIVE_WAY(p) (parked[p] && !sent[p] && !without_slot[p] && (!slot[p] || slot[p] == BUSY_ELSEWHERE))
#define IS_GONE(t) (is[t] == OVER || is[t] == KILLED)
#define ALL_DONE (done[0] && done[1] && done[RUNS-1])

inline tidy() {                          /* alike states are one: forget what nobody can know */
  for (w : 1 .. T-1) {
    if
    :: IS_GONE(w) && !IS_REMEMBERED(w) -> is[w] = OVER; number[w] = 0; at[w] = 0
    :: else
    fi
  }
  w = 0 }

inline note_end(t) {
  if
  :: without_slot[at[t]] == t -> without_slot[at[t]] = 0; is_due[at[t]] = 1
  :: else
  fi;
  if
  :: sent[at[t]] == t -> sent[at[t]] = 0; is_due[at[t]] = is_due[at[t]] | !is_heir[at[t]]; is_heir[at[t]] = 0
  :: else
  fi;
  if
  :: slot[at[t]] == t -> slot[at[t]] = (LONG_LINE && parked[at[t]] && !sent[at[t]] -> KEPT : 0)
  :: else
  fi;
  if
  :: keeps_turn[at[t]] == t -> keeps_turn[at[t]] = 0
  :: else
  fi;
  is[t] = OVER }

inline requeue(t) { message[RUN(t)] = number[t]; note_end(t) }

inline begin(t) {
  is[t] = BODY; slot[at[t]] = t; assert(bodies == 0); bodies++ }

inline give_way(t) { without_slot[at[t]] = t; is_due[at[t]] = 1; declines[at[t]] = declines[at[t]] | BIT(t) }

inline take_kept_slot(p) { slot[p] = (slot[p] == KEPT -> 0 : slot[p]) }

inline end_turn(p) {
  if
  :: is[keeps_turn[p]] == SENT -> give_way(keeps_turn[p]); is_heir[p] = 0
  :: else
  fi;
  keeps_turn[p] = 0 }

inline note_start(t) {                   /* the next run has a slot too, so the line is reported again */
  if
  :: LONG_LINE && without_slot[at[t]] == t -> without_slot[at[t]] = 0; is_due[at[t]] = 1
  :: else
  fi }

inline follow(t) {                       /* WorkerLines.wake */
  calls[at[t]] = calls[at[t]] & ~BIT(t);
  if
  :: is[t] == PARKED ->
     w = (slot[at[t]] == BUSY_ELSEWHERE);
     for (each : 1 .. T-1) {
       if
       :: at[each] == at[t] && IN_POOL(each) && each != sent[at[t]] -> w++
       :: else
       fi
     }
     if
     :: w && LONG_LINE && !keeps_turn[at[t]] -> keeps_turn[at[t]] = t; w = 0
     :: w && !(LONG_LINE && !keeps_turn[at[t]]) -> give_way(t)
     :: else
     fi;
     take_kept_slot(at[t]);
     parked[at[t]] = parked[at[t]] & ~BIT(t); is[t] = SENT; sent[at[t]] = t; is_heir[at[t]] = !w
  :: else ->
#ifndef DROPS_UNKNOWN_CALLS
     is_due[at[t]] = 1; declines[at[t]] = declines[at[t]] | BIT(t)
#endif
  fi }

inline send_from_behind(p) {
  left_free[p] = 0; next = 0;
  for (each : 1 .. T-1) {
    if
    :: MAY_GIVE_WAY(p) && parked[p] & BIT(each) && (!next || number[each] < number[next]) -> next = each
    :: else
    fi
  }
  if
  :: next -> parked[p] = parked[p] & ~BIT(next); is[next] = SENT; sent[p] = next; without_slot[p] = next
  :: else
  fi }

proctype Delivery(byte t) {
end:
  do
  :: atomic { message[RUN(t)] && (is[t] == OVER || is[t] == KILLED) && !IS_REMEMBERED(t) && clock >= RUN(t) &&
       (t <= RUNS || is[t-RUNS] != OVER || IS_REMEMBERED(t-RUNS)) ->
       if :: at[t] = 0 :: clock -> at[t] = 1 fi;
       if
       :: message[RUN(t)] == NEW -> clock++; number[t] = clock;
          if                                                     /* Parking.try_park */
          :: is[t] = PARKED
          :: sent[at[t]] == 0 -> is[t] = SENT; sent[at[t]] = t
          fi
       :: else -> number[t] = message[RUN(t)]; is[t] = PARKED
       fi;
       if :: is[t] == PARKED -> parked[at[t]] = parked[at[t]] | BIT(t); is_due[at[t]] = 1 :: else fi;
       message[RUN(t)] = 0 }
  :: d_step { calls[at[t]] & BIT(t) && is[t] != KILLED -> follow(t); tidy() }
  :: d_step { declines[at[t]] & BIT(t) && !is_due[at[t]] && !reporting[at[t]] ->
       declines[at[t]] = declines[at[t]] & ~BIT(t); decline(s, t); tidy() }
  :: d_step { is[t] == SENT && slot[at[t]] == 0 && !(s.owner && SAME_RUN(s.owner, t)) ->
       if
       :: done[RUN(t)] -> leave_former(s, t); release(s, t); note_end(t)             /* its copy has succeeded */
       :: else -> acquire(s, t);
          if
          :: s.owner == t -> begin(t)
          :: s.owner != t && without_slot[at[t]] == t -> is[t] = STAYS; slot[at[t]] = t; s.awake = s.awake | BIT(t)
          :: else -> requeue(t)
          fi;
          note_start(t)
       fi; tidy() }
  :: d_step { is[t] == STAYS && (s.heir == t || IS_FREE(s)) -> acquire(s, t);
       if
       :: s.owner == t -> begin(t)
       :: else
       fi; tidy() }
  :: d_step { is[t] == STAYS && !IS_FREE(s) && s.heir != t ->                       /* its second is over */
       s.awake = s.awake & ~BIT(t);
#ifdef LEAVES_A_PLACE_BEHIND
       s.queued = s.queued | BIT(t);
#endif
       requeue(t); tidy() }
  :: d_step { mishaps && is[t] == PARKED && !done[RUN(t)] ->     /* revoked */
       mishaps--; done[RUN(t)] = 1; is[t] = OVER; parked[at[t]] = parked[at[t]] & ~BIT(t); tidy() }
  :: d_step { mishaps && is[t] != OVER && is[t] != KILLED && !done[RUN(t)] && !message[RUN(t)] ->
       mishaps--; message[RUN(t)] = NEW; tidy() }                        /* delivered again */
  :: d_step { is[t] == BODY -> bodies--; done[RUN(t)] = 1; release(s, t); is[t] = LEAVES; tidy() }
  :: d_step { is[t] == LEAVES -> note_end(t); tidy() }
  od }

inline kill(p) {                         /* and start anew, with another list of wake-ups */
  for (w : 1 .. T-1) {
    if
    :: at[w] == p && is[w] != OVER ->
       if :: is[w] == BODY -> bodies-- :: else fi;
       if :: !done[RUN(w)] -> message[RUN(w)] = NEW :: else fi;
       is[w] = KILLED
    :: else
    fi
  }
  s.listed[WORKERS] = s.listed[WORKERS] | s.listed[p]; s.listed[p] = 0;
  parked[p] = 0; calls[p] = 0; is_due[p] = 0; declines[p] = 0; reporting[p] = 0; way[p] = 0;
  left_free[p] = 0; sent[p] = 0; is_heir[p] = 0; without_slot[p] = 0; keeps_turn[p] = 0; slot[p] = 0 }

proctype Main(byte p) {
end:
  do
  :: d_step { HAS_TO_REPORT(p) -> is_due[p] = 0; park(s, p, WAITING(p), IS_ONE_ON_ITS_WAY(p)); tidy() }
  :: d_step { HAS_TO_REPORT(p) && WAITING(p) && MAY_GIVE_WAY(p) ->   /* other locks may want the slot */
       is_due[p] = 0; park_without_slot(s, p, parked[p], left_free[p]); tidy() }
  :: d_step { left_free[p] -> send_from_behind(p); tidy() }
  :: d_step { mishaps && HAS_TO_REPORT(p) -> mishaps--; is_due[p] = 0;      /* it arrives later */
       reporting[p] = 1 | WAITING(p); way[p] = IS_ONE_ON_ITS_WAY(p) }
  :: d_step { reporting[p] -> park(s, p, reporting[p] & ~1, way[p]); reporting[p] = 0; way[p] = 0; tidy() }
  :: d_step { slot[p] == BUSY_ELSEWHERE -> slot[p] = 0; tidy() }
#ifndef NEVER_ENDS_A_TURN
  :: d_step { keeps_turn[p] -> end_turn(p); tidy() }
#endif
#ifndef NEVER_GIVES_UP_A_SLOT
  :: d_step { slot[p] == KEPT -> slot[p] = 0; tidy() }
#endif
  :: d_step { mishaps && slot[p] == 0 && sent[p] == 0 -> mishaps--; slot[p] = BUSY_ELSEWHERE; tidy() }
  :: d_step { mishaps && calls[p] -> mishaps--; is_excused = 1; calls[p] = 0; tidy() }
  :: d_step { mishaps && reporting[p] -> mishaps--; is_excused = 1; reporting[p] = 0; declines[p] = 0; tidy() }
  :: d_step { mishaps && (parked[p] || sent[p]) -> mishaps--; is_excused = 1; kill(p); tidy() }
  od }

#ifdef NEVER_ENDS_A_TURN
#define WILL_DECLINE(t) false
#else
#define WILL_DECLINE(t) (keeps_turn[at[t]] == t)   /* its timer is far shorter than a hand-over */
#endif

proctype Time() {
end:
  do
  :: d_step { s.owner && is[s.owner] != BODY -> s.owner = 0; tidy() }
  :: d_step { s.heir && !((calls[0] | calls[1] | declines[0] | declines[1]) & BIT(s.heir)) &&
       is[s.heir] != STAYS && !WILL_DECLINE(s.heir) &&
       !(is[s.heir] == SENT && slot[at[s.heir]] != BUSY_ELSEWHERE) ->
       assert(is_excused); s.heir = 0; tidy() }
  :: d_step { s.listed[WORKERS] -> s.listed[WORKERS] = 0; tidy() }
  :: d_step { s.queued -> s.queued = 0; tidy() }
  :: timeout -> assert(ALL_DONE && slot[0] != KEPT && slot[1] != KEPT); break
  od }

init { atomic {
  byte t;
  for (t : 0 .. RUNS-1) { message[t] = NEW }
  for (t : 1 .. T-1) { run Delivery(t) }
  run Main(0); run Main(1); run Time() } }

#ifdef ENDS
ltl every_run_ends { <> ALL_DONE }       /* if no process is starved */
#endif
