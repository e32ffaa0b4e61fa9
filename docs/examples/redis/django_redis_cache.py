"""django-redis in a shardkv cluster, with database 1 as in its README. REDIS_URL is redis://:TOKEN@127.0.0.1:6379."""

import os
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings

settings.configure(
    CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": os.environ["REDIS_URL"] + "/1"}}
)

from django.core.cache import cache  # noqa: E402  # after the settings

cache.clear()
cache.set("visits", 0, 60)
with ThreadPoolExecutor(4) as threads:
    counts = list(threads.map(lambda _: cache.incr("visits"), range(100)))
assert sorted(counts) == list(range(1, 101)) and cache.decr("visits", 10) == 90 and cache.ttl("visits") > 0
assert cache.incr("new", ignore_key_check=True) == 1
with cache.lock("report", timeout=10):
    cache.set_many({"page 1": "a", "page 2": "b"})  # needs a cluster with one shard
assert sorted(cache.keys("page *")) == ["page 1", "page 2"] and cache.delete_pattern("page *") == 2
cache.clear()
assert cache.get("visits") is None
print("ok")
