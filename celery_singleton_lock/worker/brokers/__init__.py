"""What a worker has to do for one kind of broker, while runs wait in it."""
