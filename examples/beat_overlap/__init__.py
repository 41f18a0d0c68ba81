"""A periodic task that takes longer than its interval, with and without SingletonTask."""
