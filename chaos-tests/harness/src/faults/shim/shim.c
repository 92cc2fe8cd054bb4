/* A preloaded library that injects disk and clock faults into one process. A memory-mapped file controls it.
 *
 * CHAOS_SHIM names the control file, which holds the 64-bit values of the `enum` below. If all are zero, there is no fault.
 * The values can make writes to regular files fail, make syncs of files and folders fail or take longer, and shift the wall clock.
 * If the write error is EROFS, all other calls that change a file system fail too.
 *
 * CHAOS_SYNCED names a file in which the library records syncs and renames. A sync adds the line "end path". `end` is the end of the
 * written data when the sync began, without preallocated space, or the file's length if nothing was written. A rename adds the line
 * "mv<tab>from<tab>to".
 *
 * Standard output and standard error are never affected, because the test reads them as the log. Neither are special files. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { WRITE_ERROR, SYNC_ERROR, SYNC_DELAY_US, CLOCK_OFFSET_MS, NUMBERS };

static volatile const int64_t *control;
static int synced = -1;

__attribute__((constructor)) static void begin() {
    const char *record = getenv("CHAOS_SYNCED"), *path = getenv("CHAOS_SHIM");
    if (record != nullptr) synced = open(record, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    if (path == nullptr) return;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return;
    void *mapped = mmap(nullptr, NUMBERS * sizeof(int64_t), PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    if (mapped != MAP_FAILED) control = mapped;
}

/* The end offset of the written data in each open file. */
enum { FILES = 65536 };
static volatile off_t ends[FILES];

static void wrote(int fd, off_t end) {
    if (fd >= 0 && fd < FILES && ends[fd] < end) ends[fd] = end;
}

int close(int fd) {
    if (fd >= 0 && fd < FILES) ends[fd] = 0;
    return (int)syscall(SYS_close, fd);
}

static int64_t number(int which) { return control == nullptr ? 0 : control[which]; }

static int regular(int fd) {
    struct stat found;
    return fd > 2 && fstat(fd, &found) == 0 && S_ISREG(found.st_mode);
}

/* Whether a write of `count` bytes must fail. Like a real full disk, it allows writes to blocks that are already allocated.
 * A negative `at` means the file's current offset. */
static int refused(int fd, off64_t at, size_t count) {
    int64_t error = number(WRITE_ERROR);
    if (error == 0 || !regular(fd)) return 0;
    struct stat found;
    if ((error == ENOSPC || error == EDQUOT) && fstat(fd, &found) == 0) {
        int flags = fcntl(fd, F_GETFL);
        if (at < 0) at = flags >= 0 && (flags & O_APPEND) ? found.st_size : lseek(fd, 0, SEEK_CUR);
        off64_t end = at + (off64_t)count;
        if (at >= 0 && end <= found.st_size && end <= (off64_t)found.st_blocks * 512) return 0;
    }
    errno = (int)error;
    return 1;
}

/* Whether creating, renaming or removing this path must fail, because the file system is read-only. */
static int read_only(const char *path) {
    if (number(WRITE_ERROR) != EROFS || path == nullptr || strncmp(path, "/dev/", 5) == 0 || strncmp(path, "/proc/", 6) == 0) return 0;
    errno = EROFS;
    return 1;
}

/* Whether opening a file with these flags must fail. On a full disk, creating a file fails too. */
static int refused_open(const char *path, int flags) {
    struct stat found;
    int64_t error = number(WRITE_ERROR);
    if ((flags & O_ACCMODE) == O_RDONLY && !(flags & O_CREAT)) return 0;
    if (read_only(path)) return stat(path, &found) != 0 || S_ISREG(found.st_mode);
    if ((error != ENOSPC && error != EDQUOT) || !(flags & O_CREAT) || stat(path, &found) == 0) return 0;
    errno = (int)error;
    return 1;
}

static int open_at(int dir, const char *path, int flags, mode_t mode) {
    if (refused_open(path, flags)) {
        /* Set errno again, because `stat` may have overwritten it. */
        errno = (int)number(WRITE_ERROR);
        return -1;
    }
    return (int)syscall(SYS_openat, dir, path, flags, mode);
}

#define MODE(flags, mode) \
    mode_t mode = 0; \
    if (((flags) & O_CREAT) || ((flags) & O_TMPFILE) == O_TMPFILE) { \
        va_list rest; \
        va_start(rest, flags); \
        mode = va_arg(rest, mode_t); \
        va_end(rest); \
    }

int open64(const char *path, int flags, ...) {
    MODE(flags, mode)
    return open_at(AT_FDCWD, path, flags, mode);
}

int open(const char *path, int flags, ...) {
    MODE(flags, mode)
    return open_at(AT_FDCWD, path, flags, mode);
}

int openat64(int dir, const char *path, int flags, ...) {
    MODE(flags, mode)
    return open_at(dir, path, flags, mode);
}

int openat(int dir, const char *path, int flags, ...) {
    MODE(flags, mode)
    return open_at(dir, path, flags, mode);
}

int unlink(const char *path) { return read_only(path) ? -1 : (int)syscall(SYS_unlinkat, AT_FDCWD, path, 0); }

int unlinkat(int dir, const char *path, int flags) { return read_only(path) ? -1 : (int)syscall(SYS_unlinkat, dir, path, flags); }

int mkdir(const char *path, mode_t mode) { return read_only(path) ? -1 : (int)syscall(SYS_mkdirat, AT_FDCWD, path, mode); }

int linkat(int from_dir, const char *from, int to_dir, const char *to, int flags) {
    return read_only(to) ? -1 : (int)syscall(SYS_linkat, from_dir, from, to_dir, to, flags);
}

/* Whether allocating space or changing a file's length must fail. */
static int refused_anew(int fd) {
    int64_t error = number(WRITE_ERROR);
    if (error == 0 || !regular(fd)) return 0;
    errno = (int)error;
    return 1;
}

ssize_t write(int fd, const void *bytes, size_t count) {
    if (refused(fd, -1, count)) return -1;
    ssize_t done = syscall(SYS_write, fd, bytes, count);
    if (done > 0 && synced >= 0 && regular(fd)) wrote(fd, lseek(fd, 0, SEEK_CUR));
    return done;
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
    if (refused(fd, at, count)) return -1;
    ssize_t done = syscall(SYS_pwrite64, fd, bytes, count, at);
    if (done > 0) wrote(fd, at + done);
    return done;
}

ssize_t pwrite(int fd, const void *bytes, size_t count, off_t at) { return pwrite64(fd, bytes, count, at); }

ssize_t writev(int fd, const struct iovec *parts, int count) {
    size_t total = 0;
    for (int i = 0; i < count; i++) total += parts[i].iov_len;
    return refused(fd, -1, total) ? -1 : syscall(SYS_writev, fd, parts, count);
}

int fallocate64(int fd, int mode, off64_t at, off64_t length) {
    return refused_anew(fd) ? -1 : (int)syscall(SYS_fallocate, fd, mode, at, length);
}

int ftruncate64(int fd, off64_t length) {
    if (number(WRITE_ERROR) == EROFS && refused_anew(fd)) return -1;
    return (int)syscall(SYS_ftruncate, fd, length);
}

int ftruncate(int fd, off_t length) { return ftruncate64(fd, length); }

static void record(int fd, off_t end) {
    char link[32], line[4200];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int start = snprintf(line, sizeof line, "%lld ", (long long)end);
    ssize_t path = readlink(link, line + start, sizeof line - start - 1);
    if (path <= 0) return;
    line[start + path] = '\n';
    /* One write, so that lines of several threads do not mix. */
    if (syscall(SYS_write, synced, line, start + path + 1) < 0) return;
}

int rename(const char *from, const char *to) {
    if (read_only(to)) return -1;
    int done = (int)syscall(SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
    int saved = errno;
    char line[8400];
    int length = snprintf(line, sizeof line, "mv\t%s\t%s\n", from, to);
    if (done == 0 && synced >= 0 && length > 0 && (size_t)length < sizeof line) {
        if (syscall(SYS_write, synced, line, length) < 0) return done;
    }
    errno = saved;
    return done;
}

static int sync_with(long call, int fd) {
    struct stat before;
    off_t end = fd >= 0 && fd < FILES ? ends[fd] : 0;
    int found = fd > 2 && fstat(fd, &before) == 0;
    int known = found && synced >= 0 && S_ISREG(before.st_mode);
    if (found && (S_ISREG(before.st_mode) || S_ISDIR(before.st_mode))) {
        int64_t delay = number(SYNC_DELAY_US), error = number(SYNC_ERROR);
        if (delay > 0) {
            struct timespec pause = {delay / 1000000, delay % 1000000 * 1000};
            nanosleep(&pause, nullptr);
        }
        if (error != 0) {
            errno = (int)error;
            return -1;
        }
    }
    int done = (int)syscall(call, fd);
    if (done == 0 && known) record(fd, end > 0 ? end : before.st_size);
    return done;
}

int fsync(int fd) { return sync_with(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_with(SYS_fdatasync, fd); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    long done = syscall(SYS_clock_gettime, clock, now);
    int64_t offset = number(CLOCK_OFFSET_MS);
    if (done == 0 && offset != 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t nanos = now->tv_nsec + offset % 1000 * 1000000;
        now->tv_sec += offset / 1000 + (nanos >= 1000000000) - (nanos < 0);
        now->tv_nsec = nanos - (nanos >= 1000000000) * 1000000000 + (nanos < 0) * 1000000000;
    }
    return (int)done;
}

/* BoringSSL checks certificates by this clock. */
time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (out != nullptr) *out = now.tv_sec;
    return now.tv_sec;
}
