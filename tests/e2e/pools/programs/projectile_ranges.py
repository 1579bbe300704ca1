"""The tasks advance the position and velocity of their projectiles."""

import math
from multiprocessing import Pool


class Projectile:
    def __init__(self, angle, speed):
        self.angle = angle
        self.speed = speed
        self.x = self.y = 0.0
        self.vx = speed * math.cos(math.radians(angle))
        self.vy = speed * math.sin(math.radians(angle))

    def step(self, dt):
        self.vy -= 9.81 * dt
        self.x += self.vx * dt
        self.y += self.vy * dt


def fly(shot):
    while shot.y >= 0:
        shot.step(0.01)
    return shot.x


if __name__ == "__main__":
    shots = [Projectile(angle, 25) for angle in range(15, 90, 15)]
    pool = Pool()
    distances = pool.map(fly, shots)
    pool.close()
    pool.join()
    for shot, distance in zip(shots, distances, strict=True):
        print(f"{shot.speed} m/s at {shot.angle} degrees: {distance:.1f} m")
