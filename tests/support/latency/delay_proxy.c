/* A TCP proxy that delays each direction: delay_proxy ADDRESS LISTEN_PORT TARGET_PORT ONE_WAY_NS.

   It is written in C because it shares the cores with the members that are measured, and because an
   event loop's timers round up to a millisecond. It prints a line once it listens, and exits when
   its standard input closes. */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { READ_BYTES = 1 << 18, MAX_QUEUED_BYTES = 16 << 20, NS_PER_S = 1000000000 };

struct chunk {
    struct chunk *next;
    int64_t due_ns;
    ssize_t size;
    char bytes[];
};

static struct sockaddr_in target = {.sin_family = AF_INET};
static int64_t delay_ns;
static const int on = 1;

static int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * (int64_t)NS_PER_S + time.tv_nsec;
}

/* Copies from the first of two sockets to the second, until either is closed. */
static void *relay(void *sockets) {
    int from = ((int *)sockets)[0], to = ((int *)sockets)[1];
    struct chunk *head = NULL, *tail = NULL;
    char buffer[READ_BYTES];
    setsockopt(to, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    bool is_open = true;
    for (size_t queued = 0; is_open || head;) {
        int64_t wait_ns = head ? head->due_ns - now_ns() : 0;
        if (head && wait_ns <= 0) {
            struct chunk *due = head;
            if (send(to, due->bytes, due->size, MSG_NOSIGNAL) != due->size) is_open = false;
            head = due->next, queued -= due->size;
            free(due);
            continue;
        }
        struct pollfd input = {is_open && queued < MAX_QUEUED_BYTES ? from : -1, POLLIN, 0};
        struct timespec timeout = {wait_ns / NS_PER_S, wait_ns % NS_PER_S};
        if (ppoll(&input, 1, head ? &timeout : NULL, NULL) <= 0) continue;
        ssize_t size = recv(from, buffer, sizeof buffer, 0);
        if (!(is_open = size > 0)) continue;
        struct chunk *received = malloc(sizeof *received + size);
        if (!received) err(1, "malloc");
        *received = (struct chunk){NULL, now_ns() + delay_ns, size};
        memcpy(received->bytes, buffer, size);
        *(head ? &tail->next : &head) = received;
        tail = received, queued += size;
    }
    shutdown(to, SHUT_RDWR); /* also stops the opposite direction */
    return NULL;
}

static void *serve(void *accepted) {
    int client = (intptr_t)accepted, server = socket(AF_INET, SOCK_STREAM, 0);
    int requests[] = {client, server}, responses[] = {server, client};
    pthread_t thread;
    if (!connect(server, (struct sockaddr *)&target, sizeof target)) {
        if (pthread_create(&thread, NULL, relay, responses)) errx(1, "cannot start a thread");
        relay(requests);
        pthread_join(thread, NULL);
    }
    close(client), close(server);
    return NULL;
}

int main(int argc, char **argv) {
    if (argc != 5) errx(2, "expected ADDRESS LISTEN_PORT TARGET_PORT ONE_WAY_NS");
    target.sin_addr.s_addr = inet_addr(argv[1]);
    struct sockaddr_in address = target;
    address.sin_port = htons(atoi(argv[2])), target.sin_port = htons(atoi(argv[3]));
    delay_ns = atoll(argv[4]);
    prctl(PR_SET_TIMERSLACK, 1); /* by default, a timer may fire 50 us late */
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, SOMAXCONN))
        err(1, "cannot listen on %s:%s", argv[1], argv[2]);
    if (write(STDOUT_FILENO, "\n", 1) != 1) err(1, "write");
    struct pollfd inputs[] = {{STDIN_FILENO, POLLIN, 0}, {listener, POLLIN, 0}};
    while (poll(inputs, 2, -1) > 0 && !inputs[0].revents) {
        pthread_t thread;
        intptr_t client = accept(listener, NULL, NULL);
        if (client < 0) continue;
        if (pthread_create(&thread, NULL, serve, (void *)client)) errx(1, "cannot start a thread");
        pthread_detach(thread);
    }
    return 0;
}
