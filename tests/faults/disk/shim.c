/* A layer between the store and libc (LD_PRELOAD). It sees every call that SQLite and Python make for files below one
 * directory, and can record the calls, fail one of them, or hold them up.
 *
 * From the recording a test builds the disks that a power loss may leave (recorded_disk.py), because it shows which
 * writes were synced. A test process controls the shim through shim_arm (ctypes). A daemon is given two environment
 * variables: SHIM_ROOT is the directory, and SHIM_SWITCH a file in which the test may write a fault at any time, as
 * "KINDS ERROR" (shim.py).
 *
 * The shim assumes one writing thread, no duplicated descriptors and no writes through mmap. Every test
 * checks that no call was missed: the recording, played back, must give the files that are there.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

/* Kinds of calls: STAT opens a file or reads its attributes; NAME creates, moves or removes one. */
enum { STAT = 1, READ = 2, NAME = 4, WRITE = 8, SYNC = 16 };
enum { SHORT = -1, HANG = -2 };  /* faults that are no errno: half of a write is done; the call waits */
enum { DELAY_MS_MIN = 3 };       /* any lower fault delays the call by that many milliseconds */
enum { FILES_MAX = 65536, HANG_POLL_US = 10000 };

struct entry {  /* of the recording; `size` bytes of data follow */
    uint32_t op, fd;
    int64_t offset;
    uint64_t size;
};

static char root[PATH_MAX], switch_path[PATH_MAX];
static size_t root_size;
static unsigned char watched[FILES_MAX];  /* 0, or where `write` writes: SEEK_CUR or SEEK_END */
static int recording = -1;
static int kinds, fault, lasting;
static long at, count;
static int simulated;  /* the recording says what was synced, so the kernel need not sync anything */

#define REAL(name)                 \
    static __typeof__(name) *real; \
    if (!real && !(real = dlsym(RTLD_NEXT, #name))) abort()

/* Fails the `first`-th call of these kinds, counted from now, and with `for_good` every later one as well. */
void shim_arm(const char *directory, int recording_fd, int which, long first, int what, int for_good) {
    root_size = strlen(directory);
    if (root_size >= sizeof root || recording_fd >= FILES_MAX) abort();
    memcpy(root, directory, root_size + 1);
    recording = recording_fd;
    kinds = which, at = first, fault = what, lasting = for_good, count = 0;
    simulated = 1;
}

long shim_count(void) { return count; }

static void record(int op, int fd, int64_t offset, const void *data, size_t size) {
    if (recording < 0) return;
    REAL(writev);
    struct entry head = {op, fd, offset, size};
    struct iovec parts[] = {{&head, sizeof head}, {(void *)data, size}};
    if (real(recording, parts, 2) != (ssize_t)(sizeof head + size)) abort();
}

/* Puts a mark of the test between the recorded calls: what may be on the disk from here on, or must be. */
void shim_mark(int op, long number) { record(op, 0, number, "", 0); }

__attribute__((constructor)) static void begin(void) {
    const char *directory = getenv("SHIM_ROOT"), *path = getenv("SHIM_SWITCH");
    if (!directory || !path) return;
    shim_arm(directory, -1, 0, 0, 0, 0);
    simulated = 0;
    if (strlen(path) >= sizeof switch_path) abort();
    strcpy(switch_path, path);
}

static int is_below_root(const char *path) {
    return root_size && !strncmp(path, root, root_size) && (path[root_size] == '/' || !path[root_size]);
}

static int is_watched(int fd) { return fd >= 0 && fd < FILES_MAX && watched[fd]; }

static void read_switch(void) {
    REAL(fopen);
    FILE *file = real(switch_path, "re");
    kinds = fault = 0;
    if (!file) return;
    if (fscanf(file, "%d %d", &kinds, &fault) != 2) kinds = fault = 0;
    fclose(file);
    at = count, lasting = 1;
}

/* The fault that this call gets, or 0. */
static int fault_of(int kind) {
    if (*switch_path) {
        read_switch();
        while (kinds & kind && fault == HANG) {
            usleep(HANG_POLL_US);
            read_switch();
        }
        if (kinds & kind && fault <= -DELAY_MS_MIN) return usleep(-fault * 1000), 0;
    }
    if (!(kinds & kind)) return 0;
    count++;
    return count == at || (lasting && count > at) ? fault : 0;
}

#define FAIL_IF_DUE(kind, failed)                        \
    do {                                                 \
        int error = fault_of(kind);                      \
        if (error > 0) { errno = error; return failed; } \
    } while (0)

/* --- Opening and naming --- */

static int opened(int fd, const char *path, int flags) {
    if (fd < 0) return fd;
    if (fd >= FILES_MAX) abort();
    watched[fd] = flags & O_APPEND ? SEEK_END : SEEK_CUR;
    record('o', fd, flags & O_TRUNC ? 1 : 0, path, strlen(path));
    return fd;
}

#define OPEN(name, directory, ...)                                              \
    {                                                                           \
        va_list more;                                                           \
        va_start(more, flags);                                                  \
        mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(more, mode_t) : 0; \
        va_end(more);                                                           \
        REAL(name);                                                             \
        if (!is_below_root(path)) return real(__VA_ARGS__, flags, mode);        \
        FAIL_IF_DUE(flags & O_CREAT ? NAME : STAT, -1);                         \
        return opened(real(__VA_ARGS__, flags, mode), path, flags);             \
    }

int open(const char *path, int flags, ...) OPEN(open, AT_FDCWD, path)
int open64(const char *path, int flags, ...) OPEN(open64, AT_FDCWD, path)
int openat(int at_fd, const char *path, int flags, ...) OPEN(openat, at_fd, at_fd, path)
int openat64(int at_fd, const char *path, int flags, ...) OPEN(openat64, at_fd, at_fd, path)

int close(int fd) {
    REAL(close);
    if (is_watched(fd)) {
        watched[fd] = 0;
        record('c', fd, 0, "", 0);
    }
    return real(fd);
}

int unlink(const char *path) {
    REAL(unlink);
    if (!is_below_root(path)) return real(path);
    FAIL_IF_DUE(NAME, -1);
    int done = real(path);
    if (!done) record('u', 0, 0, path, strlen(path));
    return done;
}

int rename(const char *from, const char *to) {
    REAL(rename);
    if (!is_below_root(from) || !is_below_root(to)) return real(from, to);
    FAIL_IF_DUE(NAME, -1);
    int done = real(from, to);
    if (!done) {
        char both[2 * PATH_MAX];
        int size = snprintf(both, sizeof both, "%s\n%s", from, to);
        record('r', 0, 0, both, size);
    }
    return done;
}

int mkdir(const char *path, mode_t mode) {
    REAL(mkdir);
    if (!is_below_root(path)) return real(path, mode);
    FAIL_IF_DUE(NAME, -1);
    int done = real(path, mode);
    if (!done) record('d', 0, 0, path, strlen(path));
    return done;
}

/* --- Reading --- */

#define WRAP_STAT(name, type)                             \
    int name(const char *path, type *found) {           \
        REAL(name);                                     \
        if (is_below_root(path)) FAIL_IF_DUE(STAT, -1); \
        return real(path, found);                       \
    }

WRAP_STAT(stat, struct stat)
WRAP_STAT(stat64, struct stat64)
WRAP_STAT(lstat64, struct stat64)
WRAP_STAT(statvfs64, struct statvfs64)

int fstat64(int fd, struct stat64 *found) {
    REAL(fstat64);
    if (is_watched(fd)) FAIL_IF_DUE(STAT, -1);
    return real(fd, found);
}

ssize_t read(int fd, void *data, size_t size) {
    REAL(read);
    if (is_watched(fd)) FAIL_IF_DUE(READ, -1);
    return real(fd, data, size);
}

ssize_t pread64(int fd, void *data, size_t size, off64_t offset) {
    REAL(pread64);
    if (is_watched(fd)) FAIL_IF_DUE(READ, -1);
    return real(fd, data, size, offset);
}

/* --- Writing --- */

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset) {
    REAL(pwrite64);
    if (!is_watched(fd)) return real(fd, data, size, offset);
    int by = fault_of(WRITE);
    if (by > 0) {
        errno = by;
        return -1;
    }
    ssize_t done = real(fd, data, by == SHORT && size > 1 ? size / 2 : size, offset);
    if (done > 0) record('w', fd, offset, data, done);
    return done;
}

ssize_t write(int fd, const void *data, size_t size) {
    REAL(write);
    if (!is_watched(fd)) return real(fd, data, size);
    off_t offset = lseek(fd, 0, watched[fd]);
    ssize_t done = pwrite64(fd, data, size, offset);
    if (done > 0) lseek(fd, done, SEEK_CUR);
    return done;
}

int ftruncate64(int fd, off64_t size) {
    REAL(ftruncate64);
    if (!is_watched(fd)) return real(fd, size);
    FAIL_IF_DUE(WRITE, -1);
    int done = real(fd, size);
    if (!done) record('t', fd, size, "", 0);
    return done;
}

int truncate64(const char *path, off64_t size) {
    REAL(truncate64);
    if (!is_below_root(path)) return real(path, size);
    int fd = open64(path, O_WRONLY | O_CLOEXEC);  /* the recording knows files by descriptor */
    if (fd < 0) return -1;
    int done = ftruncate64(fd, size), error = errno;
    close(fd);
    errno = error;
    return done;
}

#define SYNC_BY(name)                                                           \
    int name(int fd) {                                                          \
        REAL(name);                                                             \
        if (!is_watched(fd)) return simulated ? 0 : real(fd);                   \
        int by = fault_of(SYNC);                                                \
        if (by > 0) { /* the kernel drops the pages, as after a real failure */ \
            record('f', fd, 0, "", 0);                                          \
            errno = by;                                                         \
            return -1;                                                          \
        }                                                                       \
        int done = simulated ? 0 : real(fd);                                    \
        if (!done) record('s', fd, 0, "", 0);                                   \
        return done;                                                            \
    }

SYNC_BY(fsync)
SYNC_BY(fdatasync)
