/* How often later runs go before one that is in its queue. They come again for ever. */
#define MOST_PASSES 3
#define MOST_PASSES_IN_ALL 6
#ifndef OTHERS
#define OTHERS 4
#endif
#define WORKERS 0
#define T (OTHERS+2)
#define SAME_RUN(a, b) 0
#define CALL(t) skip
#define LEFT(t) 1
#include "store.pml"
Store s;
#define FIRST 1                          /* it came first, and met a held lock */
byte passes;

inline come(t) {                         /* at the end of the line: numbers are ranks */
  for (each : 2 .. T-1) {
    if
    :: number[each] > number[t] -> number[each]--
    :: else
    fi
  }
  number[t] = T-1; s.awake = s.awake | BIT(t) }

proctype Other(byte t) {
end:
  do
  :: atomic { s.owner == t -> d_step { release(s, t); come(t) }
       if :: s.seen[t] = 0 :: s.seen[t] = MOST_PASSES fi }       /* it may know less than it thinks */
  :: d_step { s.heir == t || (IS_FREE(s) && s.awake & BIT(t)) -> acquire(s, t);
       if
       :: s.owner == t -> passes++; assert(passes <= MOST_PASSES_IN_ALL)
       :: else
       fi }
  od }

proctype First() {
  do
  :: d_step { s.queued & BIT(FIRST) -> acquire(s, FIRST);        /* it is due */
       if
       :: s.owner != FIRST && s.seen[FIRST] >= MOST_PASSES ->    /* it stays for a second */
          s.queued = 0; s.awake = s.awake | BIT(FIRST)
       :: else
       fi }
  :: d_step { s.awake & BIT(FIRST) && s.owner -> s.awake = s.awake & ~BIT(FIRST); s.queued = BIT(FIRST) }
  :: s.owner == FIRST || s.heir == FIRST -> break
  od }

init { atomic {
  byte t;
  s.owner = 2; number[FIRST] = 1; s.queued = BIT(FIRST); number[2] = 2;
  for (t : 3 .. T-1) { number[t] = t; s.awake = s.awake | BIT(t) }
  for (t : 2 .. T-1) { run Other(t) }
  run First() } }
