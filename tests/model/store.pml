/* A lock and its line in one server, and the scripts that change them: one inline for each.
 *
 * An owner token is a number from 1 to T-1, and 0 is nobody. Sets of tokens are bits.
 * Who includes this file defines
 *   T, WORKERS     how many tokens there are, less one, and how many processes park runs
 *   SAME_RUN(a, b) whether both are deliveries of one run
 *   CALL(t)        what becomes of the wake-up of a run that is parked
 *   LEFT(t)        what has to be true of a run for which a free lock is left              */
#ifndef MOST_PASSES
#define MOST_PASSES 0                    /* 3 in stores/constants.py; 0: reached long ago */
#endif
#ifndef MOST_PASSES_IN_ALL
#define MOST_PASSES_IN_ALL 0             /* 6 in stores/scripts/constants.py */
#endif
#define BIT(t) (1 << (t))
#define LAST 255                         /* behind every number */

byte number[T];                          /* of a token's place; it keeps it wherever it stands */
typedef Store {
  byte owner;                            /* who has the lock */
  byte heir;                             /* to whom it was handed, until that one takes it */
  byte awake;                            /* who stands in line, awake in a slot */
  byte queued;                           /* who is in its queue */
  byte listed[WORKERS+1];                 /* whom each main process has parked; the last: a dead one */
  byte seen[T]                           /* how many went first since, as far as it matters */
};
#define IS_FREE(s) (s.owner == 0 && s.heir == 0)

/* Of one script. Nothing remembers them. */
hidden byte next, absent, first, each, at_hand, has_seen_enough, is_left, is_parked;

/* line.lua. next: for whom a free lock is, or 0: for the asker, or nobody.
 * is_left: it is left for the first of those who are in their queue. */
inline next_in_line(s, own_number, own_seen) {
  next = 0; absent = 0; is_left = 0; is_parked = 0;
  first = (own_number -> own_number : LAST);
  has_seen_enough = (own_number && own_seen >= MOST_PASSES);
  for (each : 1 .. T-1) {
    for (at_hand : 0 .. WORKERS) {
      if
      :: s.listed[at_hand] & BIT(each) && number[each] < first ->
         next = each; first = number[each]; has_seen_enough = 1; is_parked = 1
      :: else
      fi
    }
    if
    :: s.awake & BIT(each) && number[each] < first ->
       next = each; first = number[each]; is_parked = 0;
       has_seen_enough = (s.seen[each] >= MOST_PASSES)
    :: else
    fi;
    if
    :: s.queued & BIT(each) && (absent == 0 || number[each] < number[absent]) -> absent = each
    :: else
    fi
  }
  if
  :: absent && first > number[absent] && ((s.seen[absent] >= MOST_PASSES && !has_seen_enough)
#ifndef NO_SECOND_BOUND
       || s.seen[absent] >= MOST_PASSES_IN_ALL
#endif
     ) ->
     assert(LEFT(absent)); next = 0; is_left = 1
  :: else
  fi
}

inline count_served(s) {
  for (each : 1 .. T-1) {
    if
    :: absent && (s.awake | s.queued) & BIT(each) && s.seen[each] < MOST_PASSES_IN_ALL ->
       s.seen[each]++
    :: else
    fi
  }
}

inline leave_line(s, t) { s.awake = s.awake & ~BIT(t); s.queued = s.queued & ~BIT(t); s.seen[t] = 0 }

/* The place of an earlier delivery, which had another owner token, is this one's by now. */
inline leave_former(s, t) {
  for (each : 1 .. T-1) {
    if
    :: each != t && SAME_RUN(each, t) && number[each] == number[t] -> leave_line(s, each)
    :: else
    fi
  }
}

inline hand_over(s) {                    /* to next */
  s.owner = 0; s.heir = next;
  if
  :: is_parked ->
     for (at_hand : 0 .. WORKERS) { s.listed[at_hand] = s.listed[at_hand] & ~BIT(next) }
     CALL(next)
  :: else -> leave_line(s, next)
  fi;
  count_served(s)
}

inline free(s) {                         /* succession.lua */
  s.owner = 0; s.heir = 0;
  next_in_line(s, 0, 0);
  if
  :: next -> hand_over(s)
  :: else
  fi
}

inline acquire(s, t) {                   /* acquire.lua; who is refused stands in line after it */
  if
  :: s.owner == t                        /* it asks again: the same lease */
  :: s.owner != t && s.heir == t -> s.owner = t; s.heir = 0
  :: else ->
     leave_former(s, t);
     if
     :: IS_FREE(s) ->
        next_in_line(s, number[t], s.seen[t]);
        if
        :: next -> hand_over(s)
        :: next == 0 && !is_left -> count_served(s); leave_line(s, t); s.owner = t
        :: else
        fi
     :: else
     fi
  fi
}

inline release(s, t) {
  if
#ifdef RELEASE_COMPARES_NOTHING
  :: s.owner || s.heir -> free(s)
#else
  :: s.owner == t || s.heir == t -> free(s)
#endif
  :: else
  fi
}

inline decline(s, t) {
  if
#ifdef DECLINE_COMPARES_NOTHING
  :: s.owner || s.heir -> free(s)
#else
  :: s.heir == t -> free(s)
#endif
  :: else
  fi
}

inline park(s, p, runs, is_one_on_its_way) {
  s.listed[p] = runs;
  if
#ifndef PARK_HANDS_NOTHING_OVER
  :: runs && IS_FREE(s) && !is_one_on_its_way ->
     next_in_line(s, 0, 0);
     if
     :: next -> hand_over(s)
     :: else
     fi
#endif
  :: else
  fi
}

/* The same from a process without a slot. has_passed: it was its turn, and it has left the line. */
inline park_without_slot(s, p, runs, has_passed) {
  s.listed[p] = runs;
  if
  :: IS_FREE(s) ->
     next_in_line(s, 0, 0);
     if
     :: runs & BIT(next) -> s.listed[p] = 0; has_passed = 1
     :: else
     fi;
     free(s)
  :: else
  fi
}
