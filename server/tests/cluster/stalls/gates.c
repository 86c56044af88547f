// Preloaded into a member, this stalls its reads, syncs and look-ups of names.
//
// Each call first passes a gate: a file in the folder $STALL_GATES, which the test locks to close
// it. The call then sleeps in the kernel, as it would for a disk that hangs.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <unistd.h>

static void pass(const char *gate) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("STALL_GATES"), gate);

    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file >= 0) {
        flock(file, LOCK_SH);
        close(file);
    }
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
    pass("reads");
    return syscall(SYS_pread64, file, buffer, bytes, offset);
}

int fsync(int file) {
    pass("syncs");
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    pass("syncs");
    return syscall(SYS_fdatasync, file);
}

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints,
                struct addrinfo **found) {
    pass("names");
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    return real(host, service, hints, found);
}
