/* A primary and its replicas: what a failover does to a lock, with and without confirmation. */
#ifndef RUNS
#define RUNS 3
#endif
#ifndef REPLICAS
#define REPLICAS 1
#endif
#ifndef CONFIRM
#define CONFIRM 1                        /* replicas that have to know of a lock; 0: none */
#endif
#define WORKERS 0
#define T (RUNS+1)
#define SAME_RUN(a, b) 0
#define CALL(t) skip
#define LEFT(t) 1
#include "store.pml"
#define SERVERS 3
Store server[SERVERS];
byte follows[SERVERS];                       /* whose data a server copies; its own number: nobody's */
byte primary;                            /* as Sentinel names it */
bit is_over;                             /* one failover is enough */

/* What becomes of a run. */
#define OVER 0
#define ASKS 1
#define WAITS 2
#define HAS 3                            /* the server has written that the lock is its own */
#define IS_SURE 4                        /* and enough replicas have, too */
#define BODY 5
byte is[T], at[T];                       /* at: the server that it talks to */
byte clock, bodies;

#define IS_PRIMARY(i) (follows[i] == i)
#define KNOWN(t, i) (i != at[t] && follows[i] == at[t] && server[i].owner == t)
#define RUNS_BODY(t) (is[t] == IS_SURE || is[t] == BODY)

inline copy(from, to) {
  server[to].owner = server[from].owner; server[to].heir = server[from].heir;
  server[to].awake = server[from].awake }

proctype Run(byte t) {
end:
  do
  :: d_step { IS_PRIMARY(at[t]) && (is[t] == ASKS || is[t] == WAITS && (server[at[t]].heir == t ||
       IS_FREE(server[at[t]]) || !(server[at[t]].awake & BIT(t)))) ->
       acquire(server[at[t]], t);
       if
       :: server[at[t]].owner == t -> is[t] = HAS
       :: else ->
          if
          :: number[t] == 0 -> clock++; number[t] = clock
          :: else
          fi;
          server[at[t]].awake = server[at[t]].awake | BIT(t); is[t] = WAITS
       fi }
  :: d_step { is[t] == HAS && KNOWN(t, 0) + KNOWN(t, 1) + KNOWN(t, 2) >= CONFIRM -> is[t] = IS_SURE }
  :: d_step { is[t] == IS_SURE -> assert(bodies == 0); bodies++; is[t] = BODY }
  :: d_step { is[t] == BODY && IS_PRIMARY(at[t]) -> bodies--; is[t] = OVER; release(server[at[t]], t) }
  :: d_step { is[t] != OVER && at[t] != primary ->               /* it hears of the new one */
       at[t] = primary;
       if
       :: is[t] == HAS || is[t] == WAITS -> is[t] = ASKS         /* its answer never comes */
       :: else
       fi }
  :: d_step { RUNS_BODY(t) && at[t] == primary && IS_FREE(server[primary]) ->
       server[primary].owner = t }                               /* renewal is refused: restore.lua */
  od }

proctype Server(byte i) {
end:
  do
  :: d_step { !IS_PRIMARY(i) && (server[i].owner != server[follows[i]].owner ||
       server[i].heir != server[follows[i]].heir || server[i].awake != server[follows[i]].awake) ->
       copy(follows[i], i) }
  :: d_step { !is_over && !IS_PRIMARY(i) ->                      /* i takes over */
       is_over = 1; primary = i;
       for (each : 0 .. REPLICAS) {
         if
         :: !IS_PRIMARY(each) -> follows[each] = i
         :: else
         fi
       }
       follows[i] = i }
  :: d_step { IS_PRIMARY(i) && i != primary -> follows[i] = primary }  /* the old one is back */
  :: d_step { IS_PRIMARY(i) && server[i].owner && !RUNS_BODY(server[i].owner) &&
       (is[server[i].owner] == OVER || at[server[i].owner] != i) -> server[i].owner = 0 }
  :: d_step { IS_PRIMARY(i) && server[i].heir && (is[server[i].heir] == OVER || at[server[i].heir] != i) ->
       server[i].heir = 0 }
  :: d_step { IS_PRIMARY(i) && server[i].awake && IS_FREE(server[i]) ->  /* places lapse */
       for (each : 1 .. T-1) {
         if
         :: is[each] == OVER || at[each] != i -> server[i].awake = server[i].awake & ~BIT(each)
         :: else
         fi
       }
       skip }
  od }

proctype Time() {
  timeout -> for (each : 1 .. T-1) { assert(is[each] == OVER) } }

init { atomic {
  byte t;
  follows[2] = (REPLICAS == 2 -> 0 : SERVERS);
  for (t : 1 .. T-1) { is[t] = ASKS; run Run(t) }
  for (t : 0 .. REPLICAS) { run Server(t) }
  run Time() } }
