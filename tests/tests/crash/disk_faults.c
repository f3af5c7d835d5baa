// An LD_PRELOAD library that impairs the files in a gateway's store directory; see disk_faults.rs.
//
// The target of the symbolic link "<directory>.fault" names the fault. Unlike the content of a file, it appears
// atomically, and is read without the functions that are replaced here.

#define _GNU_SOURCE
#undef _FORTIFY_SOURCE

#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum operation { READ, WRITE, SYNC };

enum { SLOW_SYNC_MICROS = 500000, POLL_MICROS = 20000 };

static bool is_within(int fd, const char *directory) {
    char link[32], root[PATH_MAX], file[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (!realpath(directory, root) || readlink(link, file, sizeof file - 1) < 0) return false;
    size_t length = strlen(root);
    return !strncmp(file, root, length) && (file[length] == '/' || file[length] == '\0');
}

// Waits for as long as the fault demands. Returns true, and sets errno, if the operation fails.
static bool fails(int fd, enum operation operation) {
    const char *directory = getenv("SlimFaas__Store__Directory");
    if (!directory) return false;
    char link[PATH_MAX];
    snprintf(link, sizeof link, "%s.fault", directory);
    for (;;) {
        char fault[32] = "";
        if (readlink(link, fault, sizeof fault - 1) < 0 || !is_within(fd, directory)) return false;
        if (operation == WRITE && !strcmp(fault, "NoSpace")) {
            errno = ENOSPC;
            return true;
        }
        if (operation == SYNC && !strcmp(fault, "SlowSyncs")) usleep(SLOW_SYNC_MICROS);
        bool hangs = !strcmp(fault, "HangingIo") || (operation == SYNC && !strcmp(fault, "HangingSyncs"));
        if (!hangs) return false;
        usleep(POLL_MICROS);
    }
}

int fsync(int fd) {
    return fails(fd, SYNC) ? -1 : syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    return fails(fd, SYNC) ? -1 : syscall(SYS_fdatasync, fd);
}

ssize_t read(int fd, void *buffer, size_t count) {
    return fails(fd, READ) ? -1 : syscall(SYS_read, fd, buffer, count);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    return fails(fd, READ) ? -1 : syscall(SYS_pread64, fd, buffer, count, offset);
}

ssize_t write(int fd, const void *buffer, size_t count) {
    return fails(fd, WRITE) ? -1 : syscall(SYS_write, fd, buffer, count);
}

ssize_t pwrite64(int fd, const void *buffer, size_t count, off64_t offset) {
    return fails(fd, WRITE) ? -1 : syscall(SYS_pwrite64, fd, buffer, count, offset);
}
