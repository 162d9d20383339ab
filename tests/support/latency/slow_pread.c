/* An LD_PRELOAD library that adds DELAY_US, given at compile time, to every pread. */

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) {
    usleep(DELAY_US);
    return syscall(SYS_pread64, file, buffer, size, offset);
}

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    return pread64(file, buffer, size, offset);
}
