def force(speed):
    return speed**2
