/* Preloaded into a node. The symlinks in $FAULTS switch faults on, and can be replaced atomically:
 *   clock -> SECONDS   shifts the wall clock
 *   hang -> PREFIX     blocks reads and syncs of the files below a path, after the first `healthy -> COUNT` of them
 *   slow -> PREFIX     delays each of those by `delay -> MICROSECONDS`
 *   sync -> MICROSECONDS   delays every sync
 *   bad -> FILE        fails reads of the 4 KiB page of that file which holds `offset -> BYTES` with EIO
 *   full -> PREFIX     fails renames and in-place updates below a path with ENOSPC */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int target(const char *folder, const char *name, char *value) {
    char link[PATH_MAX];
    snprintf(link, sizeof link, "%s/%s", folder, name);
    int saved = errno;
    ssize_t length = readlink(link, value, PATH_MAX - 1);
    errno = saved;
    value[length < 0 ? 0 : length] = 0;
    return length > 0;
}

static int affects(const char *fault, const char *path) {
    char prefix[PATH_MAX];
    return target(getenv("FAULTS"), fault, prefix) && strncmp(path, prefix, strlen(prefix)) == 0;
}

static long value_of(const char *name) {
    char value[PATH_MAX];
    return target(getenv("FAULTS"), name, value) ? atol(value) : 0;
}

static void await_disk(int file) {
    static _Atomic long calls;
    char number[16], path[PATH_MAX];
    snprintf(number, sizeof number, "%d", file);
    target("/proc/self/fd", number, path);
    if (affects("slow", path)) usleep(value_of("delay"));
    if (affects("hang", path) && calls++ < value_of("healthy")) return;
    while (affects("hang", path)) usleep(50000);
}

static int has_bad_sector(int file, size_t size, off64_t offset) {
    char number[16], path[PATH_MAX], bad[PATH_MAX];
    if (!target(getenv("FAULTS"), "offset", bad)) return 0;
    snprintf(number, sizeof number, "%d", file);
    target("/proc/self/fd", number, path);
    off64_t page = atoll(bad) / 4096 * 4096;
    return affects("bad", path) && offset < page + 4096 && page < offset + (off64_t)size;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    char shift[PATH_MAX];
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && target(getenv("FAULTS"), "clock", shift)) time->tv_sec += atol(shift);
    return result;
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) {
    await_disk(file);
    if (!has_bad_sector(file, size, offset)) return syscall(SYS_pread64, file, buffer, size, offset);
    errno = EIO;
    return -1;
}

static int synchronize(int call, int file) {
    long delay = value_of("sync");
    if (delay) usleep(delay);
    await_disk(file);
    return syscall(call, file);
}

int fsync(int file) { return synchronize(SYS_fsync, file); }

int fdatasync(int file) { return synchronize(SYS_fdatasync, file); }

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    if ((flags & O_ACCMODE) != O_RDWR || !affects("full", path)) return openat(AT_FDCWD, path, flags, mode);
    errno = ENOSPC;
    return -1;
}

int rename(const char *from, const char *to) {
    if (!affects("full", to)) return renameat(AT_FDCWD, from, AT_FDCWD, to);
    errno = ENOSPC;
    return -1;
}
