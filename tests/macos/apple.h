/* Included before LMDB's source, which then compiles its own branches for macOS: named semaphores, and F_FULLFSYNC. */
#define _GNU_SOURCE 1
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#define __APPLE__ 1
#define F_FULLFSYNC 51
#define fcntl(fd, command, ...) ((command) == F_FULLFSYNC ? fsync(fd) : fcntl(fd, command, ##__VA_ARGS__))
/* LMDB asks only for the size of a page. This is that of Apple's processors. */
#define sysconf(name) 16384
/* A device has four bytes on macOS. LMDB hashes the four after it into its semaphores' names, whatever they hold. */
#define fstat(fd, status) (fstat(fd, status) ?: ((status)->st_dev |= (dev_t)(getpid() * 2654435761u) << 32, 0))
