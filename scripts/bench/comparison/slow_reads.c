// Preloaded into a server, this makes each random read of a file take READ_DELAY_US longer, as on a
// cloud's volume. Otherwise, the kernel's cache would hide the disk, unless the data filled the
// machine. Any number of reads may wait at once.
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Where this thread's last read of each file has ended. A read that goes on there does not wait,
// since the kernel would have read ahead.
#define TRACKED_FILES 256
static __thread off_t last_ends[TRACKED_FILES];

static ssize_t delay_unless_sequential(int file, off_t offset, ssize_t read_bytes) {
    if (read_bytes <= 0) {
        return read_bytes;
    }

    off_t *last_end = &last_ends[file % TRACKED_FILES];
    if (offset != *last_end) {
        struct timespec remaining = {.tv_nsec = READ_DELAY_US * 1000L};
        while (nanosleep(&remaining, &remaining) != 0 && errno == EINTR) {
        }
    }
    *last_end = offset + read_bytes;
    return read_bytes;
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
    ssize_t read_bytes = syscall(SYS_pread64, file, buffer, bytes, offset);
    return delay_unless_sequential(file, offset, read_bytes);
}

ssize_t preadv(int file, const struct iovec *buffers, int count, off_t offset) {
    ssize_t read_bytes = syscall(SYS_preadv, file, buffers, count, offset, 0L);
    return delay_unless_sequential(file, offset, read_bytes);
}

ssize_t pread64(int, void *, size_t, off_t) __attribute__((alias("pread")));
ssize_t preadv64(int, const struct iovec *, int, off_t) __attribute__((alias("preadv")));
