"""pottery's Redlock in a shardkv cluster. REDIS_URL is redis://:TOKEN@127.0.0.1:6379."""

import os

from pottery import Redlock
from redis import Redis

masters = {Redis.from_url(os.environ["REDIS_URL"])}
lock, other = (Redlock(key="printer", masters=masters, auto_release_time=60) for _ in range(2))
with lock:
    assert lock.locked() and not other.acquire(blocking=False)
    lock.extend()
assert not lock.locked() and other.acquire(blocking=False)
other.release()
print("ok")
