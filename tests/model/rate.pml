/* A rate of MOST starts in PERIOD ticks, for runs with lock_limit=math.inf.
 *
 * Each script is one atomic step. The accidents are a killed run, a lost answer, and a seat that is
 * handed over although the rate is used up, as when an operator lowers the rate just after that.
 */

#define RUNS 4
#define MOST 2
#define PERIOD 3
#define MISHAPS 2

mtype = {NEW, IN_LINE, HEIR, STARTED, GONE};
mtype state[RUNS] = NEW;
byte mishaps;

/* In the store: how many runs have started in each of the last ticks. */
byte logged[PERIOD];
#define LOGGED (logged[0] + logged[1] + logged[2])
/* In truth: the age in ticks of each run's start, up to PERIOD. */
byte age[RUNS] = PERIOD;
#define IS_RECENT(n) (age[n] < PERIOD -> 1 : 0)
#define IS_HEIR(n) (state[n] == HEIR -> 1 : 0)

#ifdef SETS_NOTHING_ASIDE
#define HEIRS 0
#else
#define HEIRS (IS_HEIR(0) + IS_HEIR(1) + IS_HEIR(2) + IS_HEIR(3))
#endif

/* An heir has its own start set aside, so only the log counts for it. */
#define may_start(n) (LOGGED + (state[n] == HEIR -> 0 : HEIRS) < MOST)

inline count_start(n) {
  logged[0]++; age[n] = 0; state[n] = STARTED;
  assert(IS_RECENT(0) + IS_RECENT(1) + IS_RECENT(2) + IS_RECENT(3) <= MOST)
}

inline acquire(n) {
  if
  :: state[n] == STARTED -> skip  /* it asks again, and is the holder already */
#ifdef TRUSTS_HAND_OVERS
  :: state[n] == HEIR -> count_start(n)
#endif
  :: state[n] != STARTED && may_start(n) -> count_start(n)
  :: else -> assert(state[n] != HEIR || mishaps > 0); state[n] = IN_LINE
  fi
}

active [RUNS] proctype run_of_task() {
end:
  do
  :: atomic { state[_pid] == NEW || state[_pid] == HEIR -> acquire(_pid) }
  :: atomic { state[_pid] == IN_LINE && may_start(_pid) -> state[_pid] = HEIR }
  :: atomic { state[_pid] == HEIR -> state[_pid] = IN_LINE }  /* it declines, or comes too late */
  :: atomic { state[_pid] == STARTED && age[_pid] == PERIOD -> state[_pid] = NEW }  /* a retry */
  :: atomic { mishaps < MISHAPS && state[_pid] == STARTED -> mishaps++; acquire(_pid) }
  :: atomic { mishaps < MISHAPS && state[_pid] == IN_LINE -> mishaps++; state[_pid] = HEIR }
  :: atomic { mishaps < MISHAPS && state[_pid] != GONE -> mishaps++; state[_pid] = GONE }
  od
}

active proctype clock() {
  byte n;
end:
  do
  :: atomic {
       logged[2] = logged[1]; logged[1] = logged[0]; logged[0] = 0;
       for (n : 0 .. RUNS - 1) { age[n] = (age[n] < PERIOD -> age[n] + 1 : PERIOD) }
       n = 0
     }
  od
}
