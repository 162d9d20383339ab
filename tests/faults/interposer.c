/* An LD_PRELOAD library that records and fails the file system calls below one directory.
 *
 * $FAULTY_DISK names a directory, which disk.py creates:
 *
 *   files/    the disk
 *   control   a `struct control`, shared by all processes
 *   trace     a line "CALL PATH" for each call, while recording
 *   synced/   by inode number, each file's bytes and each directory's entries as of its last sync
 *
 * It needs glibc on a 64-bit system. glibc's internal calls bypass it: RocksDB's writes to its LOG.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <unistd.h>

/* An effect is one of these, or an errno. */
enum { PASS = 0, SHORT = -1, CRASH = -2, ELSEWHERE = -3 };
enum { OFF, RECORDING, ARMED };

static struct control {
    _Atomic int mode, has_fired;
    _Atomic int countdown; /* the matching calls that pass before the fault */
    int effect;
    char pattern[256];       /* matches "CALL PATH" */
    char lasting_calls[256]; /* " CALL CALL ": those that have the effect from then on */
} *control;
static char home[1024], root[1100];
static __thread int is_inside;

static int open_in_home(const char *name, int flags) {
    char path[1200];
    snprintf(path, sizeof path, "%s/%s", home, name);
    int fd = open(path, flags | O_CLOEXEC, 0600);
    if (fd < 0) abort();
    return fd;
}

__attribute__((constructor)) static void attach(void) {
    snprintf(home, sizeof home, "%s", getenv("FAULTY_DISK"));
    snprintf(root, sizeof root, "%s/files", home);
    int fd = open_in_home("control", O_RDWR);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
}

/* Returns the effect on a call of `name` in the directory `fd`, or without a name of `fd` itself. */
static int begin(const char *call, int fd, const char *name) {
    if (!control || is_inside) return ELSEWHERE;
    char link[40], path[4096] = "", line[4200], word[40];
    int saved_errno = errno;
    if (!name || *name != '/') {
        snprintf(link, sizeof link, fd == AT_FDCWD ? "/proc/self/cwd" : "/proc/self/fd/%d", fd);
        if (readlink(link, path, 2048) > 0 && name && *name) strcat(path, "/");
    }
    errno = saved_errno;
    strncat(path, name ? name : "", 2000);
    if (strncmp(path, root, strlen(root))) return ELSEWHERE;
    snprintf(line, sizeof line, "%s .%s", call, path + strlen(root));
    if (control->mode == RECORDING) {
        int trace = open_in_home("trace", O_WRONLY | O_APPEND);
        dprintf(trace, "%s\n", line);
        close(trace);
    }
    if (control->mode != ARMED) return PASS;
    if (control->has_fired) {
        while (control->effect == CRASH) pause(); /* the process is about to be killed */
        snprintf(word, sizeof word, " %s ", call);
        return strstr(control->lasting_calls, word) ? control->effect : PASS;
    }
    if (fnmatch(control->pattern, line, FNM_PATHNAME) || control->countdown--) return PASS;
    control->has_fired = 1;
    return control->effect;
}

/* Makes a file or directory durable. Only fsync and fdatasync do so on every file system. */
static void persist(int fd) {
    is_inside = 1;
    int synced = open_in_home("synced", O_RDONLY);
    flock(synced, LOCK_EX);
    char link[40], inode[40];
    struct stat status;
    fstat(fd, &status);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    snprintf(inode, sizeof inode, "%lu", status.st_ino);
    int copy = openat(synced, "next", O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (S_ISDIR(status.st_mode)) {
        DIR *directory = opendir(link);
        for (struct dirent *entry; directory && (entry = readdir(directory));)
            dprintf(copy, "%lu %d %s\n", entry->d_ino, entry->d_type == DT_DIR, entry->d_name);
        if (directory) closedir(directory);
    } else {
        int source = open(link, O_RDONLY | O_CLOEXEC);
        if (sendfile(copy, source, NULL, status.st_size) < 0) abort();
        close(source);
    }
    close(copy);
    renameat(synced, "next", synced, inode);
    flock(synced, LOCK_UN);
    close(synced);
    is_inside = 0;
}

/* Defines the symbol `name`. `failure` is its result for an errno, and `after` follows a real call
 * on the disk. All of the arguments may use `effect`. */
#define WRAP(type, name, parameters, arguments, call, fd, path, failure, after) \
    type wrapped_##name parameters __asm__(#name);                              \
    type wrapped_##name parameters {                                            \
        static type(*real) parameters;                                          \
        if (!real) real = dlsym(RTLD_NEXT, #name);                              \
        int effect = begin(call, fd, path);                                     \
        if (effect > 0) return errno = effect, failure;                         \
        type result = real arguments;                                           \
        if (effect != ELSEWHERE) { after; }                                     \
        if (effect == CRASH) kill(0, SIGKILL);                                  \
        return result;                                                          \
    }
/* For the calls whose arguments are only passed on: up to five integers or pointers. */
#define ANY (long a, long b, long c, long d, long e)
#define PLAIN(name, call, fd, path) WRAP(long, name, ANY, (a, b, c, d, e), call, fd, (char *)path, -1, )
#define BY_PATH(name, call) PLAIN(name, call, AT_FDCWD, a)
#define BY_FD(name, call) PLAIN(name, call, a, NULL)
#define AT(name, call) PLAIN(name, call, a, b)
#define SHORTENED(size) (effect == SHORT ? (size + 1) / 2 : size)
#define TRANSFER(name, call) WRAP(long, name, ANY, (a, b, SHORTENED(c), d, e), call, a, NULL, -1, )
#define SYNC(name) WRAP(int, name, (int fd), (fd), "sync", fd, NULL, -1, if (!result) persist(fd))
#define OPEN(flags) ((flags) & O_CREAT ? "create" : "open")

BY_PATH(open, OPEN(b)) BY_PATH(open64, OPEN(b)) BY_PATH(__open64_2, "open") AT(openat64, OPEN(c))
BY_PATH(stat64, "stat") BY_PATH(lstat64, "stat") BY_PATH(access, "stat") BY_PATH(statvfs64, "stat")
BY_FD(fstat64, "stat") AT(fstatat64, "stat") AT(statx, "stat") AT(faccessat, "stat")
PLAIN(__xstat, "stat", AT_FDCWD, b) PLAIN(__xstat64, "stat", AT_FDCWD, b)
PLAIN(__lxstat64, "stat", AT_FDCWD, b) PLAIN(__fxstatat64, "stat", b, c)
PLAIN(__fxstat, "stat", b, NULL) PLAIN(__fxstat64, "stat", b, NULL)
TRANSFER(read, "read") TRANSFER(pread, "read") TRANSFER(pread64, "read")
TRANSFER(write, "write") TRANSFER(pwrite, "write") TRANSFER(pwrite64, "write")
SYNC(fsync) SYNC(fdatasync)
BY_FD(ftruncate, "truncate") BY_FD(ftruncate64, "truncate")
BY_PATH(rename, "rename") AT(renameat, "rename") BY_PATH(link, "link") AT(linkat, "link")
BY_PATH(unlink, "remove") AT(unlinkat, "remove") BY_PATH(rmdir, "remove")
BY_PATH(mkdir, "mkdir") AT(mkdirat, "mkdir") BY_FD(flock, "lock")
BY_FD(readahead, "prefetch") PLAIN(sendfile64, "prefetch", b, NULL)
PLAIN(lseek64, "seek-data", (int)c >= SEEK_DATA ? a : -1, NULL)
WRAP(int, posix_fallocate64, ANY, (a, b, c, d, e), "allocate", a, NULL, effect, )
WRAP(void *, opendir, (char *path), (path), "open", AT_FDCWD, path, NULL, )
WRAP(void *, readdir, (DIR *entries), (entries), "list", dirfd(entries), NULL, NULL, )
WRAP(void *, readdir64, (DIR *entries), (entries), "list", dirfd(entries), NULL, NULL, )
/* RocksDB reads CURRENT and the MANIFEST through stdio. */
WRAP(size_t, fread_unlocked, (void *data, size_t size, size_t count, FILE *file),
     (data, size, count, file), "read", fileno(file), NULL, (file->_flags |= _IO_ERR_SEEN, 0), )
