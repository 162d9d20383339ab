/* A load generator for one etcd member, over raw HTTP/2 frames, for loads that h2load cannot produce.

   It sends unary calls, of one kind or of several with a share each, closed loop (every stream always
   has one call in flight) or open loop (a fixed rate, regardless of the server; latency counts
   from when a call was scheduled). A kind has one message with a different key in each call, or
   many that are sent round-robin. The program can also hold watch streams and count every event of
   every watcher, or hold streams that send their next message after each response.

   One thread, one epoll, no copy of what it only counts: it must never be the bottleneck. Responses
   are not decoded. A call succeeded if it got DATA before the HEADERS that ended it: gRPC sends an
   error as HEADERS alone. The program exits on any protocol violation.

   Build: cc -O2 -o load load.c. Options: see `options` below. The result is one JSON line. */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4, PADDED = 8 };
enum { DIGITS = 10, SLOTS = 8192, READ_SIZE = 1 << 18, VARINT_MAX = 5, MARKS = 1024, FRAME_MAX = 16384, KINDS = 4 };
enum { STREAM_PORTS = 8 };
#define WINDOW 0x7fffffff
#define REPLENISH (1 << 28)  /* received bytes after which the window is granted again */
#define STALL_NS 60000000000LL

enum kind { UNARY, WATCH, ECHO };

/* A gRPC message: five bytes of prefix, the last four its length, then the protobuf. */
struct message {
    uint8_t *bytes;
    size_t size;
};

struct messages {
    struct message *all;
    size_t size;
};

struct record {
    int64_t at, latency;
};

struct records {
    struct record *all;
    size_t size, capacity;
};

/* Calls of one kind. `queue` is a ring buffer of message indexes, in sending order:
   `next` is its head, and `back` its tail, where a message goes once it may be sent again. */
struct calls {
    const char *path, *record_file;
    int share;  /* of all calls, percent */
    struct messages messages;
    size_t *queue, next, back;
    int64_t completed;
    struct records records;
};

/* One call in flight, found by its stream id. */
struct slot {
    uint32_t stream;
    bool has_response;
    uint8_t kind;
    size_t message;
    int64_t due, number;
};

/* Where a stream's reader is inside the length-prefixed messages, at any byte boundary. */
struct reader {
    enum { PREFIX, TAG, VARINT, LENGTH, BODY } at;
    uint8_t prefix[5], prefix_size, tag, shift, head_size;
    uint8_t head[96];  /* the first bytes of the field being read */
    uint64_t value;
    int64_t left_in_message, left_in_field, watcher;
};

struct stream {
    uint32_t id;
    int64_t window, received, messages;
    struct reader reader;
};

struct connection {
    int fd;
    enum kind kind;
    bool has_settings, wants_write;
    uint8_t inserted, inserted_at[3 + KINDS];  /* into the table of header fields */
    uint8_t *in, *out;
    size_t in_size, out_start, out_size, out_capacity;
    int64_t window, initial_window, received;
    uint32_t next_stream, max_streams, in_flight;
    struct slot *slots;
    struct stream *streams;
    int stream_count, first_stream;  /* first_stream: over all connections */
};

/* Where the numbers and the random bytes go in the only message of a kind. */
struct marks {
    size_t number_at[MARKS], running_at[MARKS], random_at[MARKS], random_size[MARKS];
    int numbers, runnings, randoms;
};

static int stream_ports[STREAM_PORTS], stream_port_count; /* used in turn, instead of `port` */
static int port, connections = 1, streams = 1, kinds, watchers, seen_by, stream_connections = 1;
static const char *stream_path, *event_file;
static char authority[32];
static struct calls calls[KINDS];  /* only calls of the first kind cause events */
static struct marks marks[KINDS];
static struct messages held;  /* each held stream's, or each watcher's */
static int64_t count = -1, first, key_space;
static size_t largest;
static double seconds, warm_up, rate;
static bool until_stdin, guarded;

static struct connection *all;
static int epoll, timer, all_size, ready;
static int64_t started, measured_from, measured_to, issued, completed, in_window, failed;
static int64_t in_flight, due_total, events, created, last_event, last_completed;
static int64_t *watcher_events, *watcher_sums, *sent_at, acknowledged_sum;
static bool stopping;
static struct records event_records;

static void die(const char *format, ...) {
    va_list list;
    va_start(list, format);
    fputs("load: ", stderr);
    vfprintf(stderr, format, list);
    fputc('\n', stderr);
    exit(1);
}

static void *xrealloc(void *old, size_t size) {
    void *block = realloc(old, size);
    if (!block) die("out of memory");
    return block;
}

static void *zeroed(size_t amount, size_t size) {
    return memset(xrealloc(NULL, amount * size + 1), 0, amount * size);
}

static int64_t now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000000000LL + t.tv_nsec;
}

static uint32_t get32(const uint8_t *p) {
    return (uint32_t)p[0] << 24 | p[1] << 16 | p[2] << 8 | p[3];
}

static void put32(uint8_t *p, uint32_t value) {
    p[0] = value >> 24, p[1] = value >> 16, p[2] = value >> 8, p[3] = value;
}

static void record(struct records *to, int64_t at, int64_t latency) {
    if (at < measured_from) return;
    if (to->size == to->capacity) {
        to->capacity = to->capacity ? 2 * to->capacity : 65536;
        to->all = xrealloc(to->all, to->capacity * sizeof *to->all);
    }
    to->all[to->size++] = (struct record){at, latency};
}

static void save(const struct records *from, const char *name) {
    FILE *file = fopen(name, "wb");
    if (!file || fwrite(from->all, sizeof *from->all, from->size, file) != from->size || fclose(file))
        die("%s: %s", name, strerror(errno));
}

/* Writing: everything goes through the connection's buffer, and is sent once per event loop iteration. */

static uint8_t *reserve(struct connection *c, size_t size) {
    if (c->out_capacity - c->out_size < size) {
        memmove(c->out, c->out + c->out_start, c->out_size - c->out_start);
        c->out_size -= c->out_start, c->out_start = 0;
        while (c->out_capacity - c->out_size < size) c->out = xrealloc(c->out, c->out_capacity *= 2);
    }
    c->out_size += size;
    return c->out + c->out_size - size;
}

static uint8_t *frame(struct connection *c, size_t size, int type, int flags, uint32_t stream) {
    uint8_t *p = reserve(c, 9 + size);
    p[0] = size >> 16, p[1] = size >> 8, p[2] = size, p[3] = type, p[4] = flags;
    put32(p + 5, stream);
    return p + 9;
}

static void flush(struct connection *c) {
    while (c->out_start < c->out_size) {
        ssize_t sent = send(c->fd, c->out + c->out_start, c->out_size - c->out_start, MSG_NOSIGNAL);
        if (sent < 0 && errno == EAGAIN) break;
        if (sent < 0) die("send: %s", strerror(errno));
        c->out_start += sent;
    }
    if (c->out_start == c->out_size) c->out_start = c->out_size = 0;
    bool wants = c->out_size > 0;
    if (wants == c->wants_write) return;
    c->wants_write = wants;
    struct epoll_event e = {.events = EPOLLIN | (wants ? EPOLLOUT : 0), .data.ptr = c};
    epoll_ctl(epoll, EPOLL_CTL_MOD, c->fd, &e);
}

/* HPACK (RFC 7541): a field is written out and put into the table the first time, and then is one
   byte: 62 is the field that came last. */
static uint8_t *field(struct connection *c, uint8_t *p, uint8_t *inserted_at, const char *name, const char *value) {
    if (*inserted_at) {
        *p++ = 0x80 | (62 + c->inserted - *inserted_at);
        return p;
    }
    *inserted_at = ++c->inserted;
    p = mempcpy(p, name, strlen(name)), *p++ = strlen(value);
    return mempcpy(p, value, strlen(value));
}

static void open_stream(struct connection *c, uint32_t stream, const char *path, int kind) {
    uint8_t block[256] = {0x83, 0x86}, *p = block + 2;  /* :method POST, :scheme http */
    p = field(c, p, &c->inserted_at[3 + kind], "\x44", path);
    p = field(c, p, &c->inserted_at[0], "\x41", authority);
    p = field(c, p, &c->inserted_at[1], "\x5f", "application/grpc");
    p = field(c, p, &c->inserted_at[2], "\x40\x02" "te", "trailers");
    memcpy(frame(c, p - block, HEADERS, END_HEADERS, stream), block, p - block);
}

static void send_data(struct connection *c, uint32_t stream, const uint8_t *bytes, size_t size, bool end) {
    c->window -= size;
    while (size > FRAME_MAX) {
        memcpy(frame(c, FRAME_MAX, DATA, 0, stream), bytes, FRAME_MAX);
        bytes += FRAME_MAX, size -= FRAME_MAX;
    }
    memcpy(frame(c, size, DATA, end ? END_STREAM : 0, stream), bytes, size);
}

static void write_digits(uint8_t *p, int64_t value) {
    for (int i = DIGITS; i--; value /= 10) p[i] = '0' + value % 10;
}

/* Incompressible bytes: xorshift (Marsaglia 2003), with a different sequence for each number. */
static void write_random(uint8_t *p, size_t size, int64_t number) {
    uint64_t x = 0x9e3779b97f4a7c15 * (number + 1);
    for (size_t i = 0; i < size; i += sizeof x) {
        x ^= x << 13, x ^= x >> 7, x ^= x << 17;
        memcpy(p + i, &x, size - i < sizeof x ? size - i : sizeof x);
    }
}

/* Unary calls. */

static int varint_size(uint64_t value) {
    int size = 1;
    while (value >>= 7) size++;
    return size;
}

static bool may_issue(const struct connection *c) {
    return c->has_settings && c->in_flight < c->max_streams && c->window >= (int64_t)largest;
}

static void measure(void) {
    measured_from = now() + (int64_t)(warm_up * 1e9);
    if (seconds > 0) measured_to = measured_from + (int64_t)(seconds * 1e9);
}

/* Guarded messages begin with revision 0: the first call of each creates its key, and only then
   the others begin, and what is measured. Each kind is spread evenly, as 61 and 100 have no common
   divisor. */
static int next_kind(void) {
    int64_t keys = guarded ? calls[0].messages.size : 0;
    if (issued < keys) return 0;
    if (guarded && issued == keys) measure();
    int percentile = issued * 61 % 100, kind = 0;
    while (kind < kinds - 1 && percentile >= calls[kind].share) percentile -= calls[kind++].share;
    return kind;
}

static void mark(struct message *m, const struct marks *at, int64_t number) {
    for (int i = 0; i < at->numbers; i++) write_digits(m->bytes + at->number_at[i], number);
    /* Random keys are spaced evenly from a random start, as a Txn must not put a key twice. */
    int64_t start = key_space ? random() : number * at->runnings;
    for (int i = 0; i < at->runnings; i++)
        write_digits(m->bytes + at->running_at[i],
                     key_space ? (start + i * key_space / at->runnings) % key_space : start + i);
    for (int i = 0; i < at->randoms; i++)
        write_random(m->bytes + at->random_at[i], at->random_size[i], number * at->randoms + i);
}

static bool tracks_revision(int kind) {
    return guarded && !kind;
}

static void requeue(struct calls *k, size_t message) {
    k->queue[k->back++ % k->messages.size] = message;
}

static void issue(struct connection *c, int64_t due) {
    int kind = next_kind();
    struct calls *k = &calls[kind];
    if (k->next == k->back) die("more calls at a time than messages");
    size_t index = k->queue[k->next++ % k->messages.size];
    if (!tracks_revision(kind)) requeue(k, index);
    struct message *m = &k->messages.all[index];
    int64_t number = k->messages.size > 1 ? (int64_t)index : first + issued;
    if (k->messages.size == 1) mark(m, &marks[kind], number);
    uint32_t stream = c->next_stream;
    c->next_stream += 2;
    if (c->next_stream > WINDOW - 2) die("stream ids are used up");
    struct slot *slot = &c->slots[stream / 2 % SLOTS];
    if (slot->stream) die("%d calls in flight on one connection", SLOTS);
    *slot = (struct slot){.stream = stream, .kind = kind, .message = index, .due = due, .number = number};
    open_stream(c, stream, k->path, kind);
    send_data(c, stream, m->bytes, m->size, true);
    if (sent_at && !kind) sent_at[number] = due;
    c->in_flight++, in_flight++, issued++;
}

static bool may_start(void) {
    return !stopping && (count < 0 || issued < count);
}

static void fill(struct connection *c) {
    int64_t at = now();
    while (may_start() && c->in_flight < (uint32_t)streams && may_issue(c))
        issue(c, at);
}

/* Put a revision into the comparison that begins a TxnRequest: a varint at its end. */
static void expect(struct message *m, uint64_t revision) {
    uint8_t *comparison = m->bytes + 5, *end = comparison + 2 + comparison[1], *at = end - 1;
    while (at[-1] & 0x80) at--;
    int grown = varint_size(revision) - (end - at);
    memmove(end + grown, end, m->bytes + m->size - end);
    put32(m->bytes + 1, get32(m->bytes + 1) + grown);
    comparison[1] += grown, m->size += grown;
    for (; revision > 0x7f; revision >>= 7) *at++ = revision | 0x80;
    *at = revision;
}

/* Parses a response: first field 1, a ResponseHeader whose field 3 is the revision; then, in a
   TxnResponse, field 2 says that the comparisons held. */
static bool update_revision(const uint8_t *p, size_t size, struct message *m) {
    if (size < 8 || p[5] != 0x0a) return false;
    const uint8_t *at = p + 7, *end = at + p[6];
    if (end + 2 > p + size || end[0] != 0x10 || end[1] != 1) return false;
    while (at < end) {
        uint8_t tag = *at++;
        uint64_t value = 0;
        for (int shift = 0; at < end; shift += 7) {
            value |= (uint64_t)(*at & 0x7f) << shift;
            if (!(*at++ & 0x80)) break;
        }
        if (tag == 0x18) return expect(m, value), true;
    }
    return false;
}

static void complete_call(struct connection *c, struct slot *slot, bool success) {
    int64_t at = now();
    struct calls *k = &calls[slot->kind];
    if (success) completed++, k->completed++;
    else failed++;
    if (success && !slot->kind) acknowledged_sum += slot->number;
    if (success && at >= measured_from && (!measured_to || at <= measured_to)) in_window++;
    if (k->record_file) record(&k->records, slot->due, at - slot->due);
    if (tracks_revision(slot->kind)) requeue(k, slot->message);
    last_completed = at;
    slot->stream = 0;
    c->in_flight--, in_flight--;
}

static void unary_frame(struct connection *c, int type, int flags, uint32_t stream, const uint8_t *p, size_t size) {
    struct slot *slot = &c->slots[stream / 2 % SLOTS];
    /* A server may reset a stream after its response, to say that it needs no more of the request (RFC
       9113, section 8.1). grpc-go does when it has responded before it saw that the request ends. */
    if (slot->stream != stream && type == RST_STREAM) return;
    if (slot->stream != stream) die("a frame of type %d for stream %u, which has no call", type, stream);
    if (type == DATA && !slot->has_response)
        slot->has_response = !tracks_revision(slot->kind) || update_revision(p, size, &calls[0].messages.all[slot->message]);
    if (type == RST_STREAM) complete_call(c, slot, false);
    else if (flags & END_STREAM) complete_call(c, slot, type == HEADERS && slot->has_response);
}

/* Streams: watchers, and request-response streams. */

/* Event: field 2 is the KeyValue, whose field 1 is the key, which ends with the number. */
static void event(struct reader *r, int64_t watcher) {
    const uint8_t *p = r->head, *end = r->head + r->head_size;
    if (p[0] != 0x12) die("an event that is no put");
    for (p++; *p++ & 0x80;) continue;
    if (p[0] != 0x0a || p + 2 + p[1] > end) die("an event without a key");
    int64_t number = 0;
    for (const uint8_t *digit = p + 2 + p[1] - DIGITS; digit < p + 2 + p[1]; digit++)
        number = 10 * number + *digit - '0';
    if (watcher >= watchers) die("an event for watcher %lld", (long long)watcher);
    watcher_events[watcher]++, watcher_sums[watcher] += number, events++;
    last_event = now();
    if (event_file) record(&event_records, sent_at[number], last_event - sent_at[number]);
}

static void on_message_end(struct connection *c, struct stream *s, int index) {
    s->reader.at = PREFIX, s->reader.prefix_size = 0;
    if (c->kind == WATCH) return;
    completed++, last_completed = now();
    if (last_completed >= measured_from && last_completed <= measured_to) in_window++;
    if (stopping) return;
    const struct message *m = &held.all[c->first_stream + index];
    if (s->window < (int64_t)m->size || c->window < (int64_t)m->size) die("the server grants no window");
    s->window -= m->size;
    send_data(c, s->id, m->bytes, m->size, false);
}

static void on_field_end(struct connection *c, struct reader *r) {
    if (c->kind == WATCH && r->tag == 0x5a) event(r, c->first_stream + r->watcher * stream_connections);
    r->at = TAG;
}

static void stream_bytes(struct connection *c, struct stream *s, int index, const uint8_t *p, const uint8_t *end) {
    struct reader *r = &s->reader;
    while (p < end) {
        if (r->at == PREFIX) {
            r->prefix[r->prefix_size++] = *p++;
            if (r->prefix_size < 5) continue;
            r->left_in_message = get32(r->prefix + 1);
            r->at = c->kind == WATCH ? TAG : BODY, r->left_in_field = r->left_in_message;
            r->tag = r->head_size = r->watcher = 0;
        } else if (r->at == BODY) {
            int64_t take = end - p < r->left_in_field ? end - p : r->left_in_field;
            int64_t keep = (int64_t)sizeof r->head - r->head_size;
            if (keep > take) keep = take;
            memcpy(r->head + r->head_size, p, keep);
            r->head_size += keep, p += take;
            r->left_in_field -= take, r->left_in_message -= take;
            if (!r->left_in_field) on_field_end(c, r);
        } else if (r->at == TAG) {
            r->tag = *p++, r->left_in_message--, r->value = r->shift = 0;
            r->at = (r->tag & 7) == 2 ? LENGTH : VARINT;
            if ((r->tag & 7) != 2 && r->tag & 7) die("a response with tag %d", r->tag);
        } else {
            r->value |= (uint64_t)(*p & 0x7f) << r->shift, r->shift += 7, r->left_in_message--;
            if (*p++ & 0x80) continue;
            if (r->at == LENGTH) {
                r->left_in_field = r->value, r->head_size = 0, r->at = BODY;
                if (!r->left_in_field) on_field_end(c, r);
            } else {
                if (r->tag == 0x10) r->watcher = r->value;
                if (r->tag == 0x18) created++;
                if (r->tag == 0x20) die("the server cancelled a watcher");
                r->at = TAG;
            }
        }
        if (r->at != PREFIX && r->left_in_message == 0) on_message_end(c, s, index);
    }
}

static void stream_frame(struct connection *c, int type, int flags, uint32_t id, const uint8_t *p, size_t size) {
    int index = id / 2;
    if (index >= c->stream_count) die("a frame for stream %u, which is not open", id);
    struct stream *s = &c->streams[index];
    if (type == RST_STREAM || flags & END_STREAM) die("the server closed a stream");
    if (type == WINDOW_UPDATE) s->window += get32(p);
    if (type != DATA) return;
    s->received += size;
    if (s->received > REPLENISH) {
        put32(frame(c, 4, WINDOW_UPDATE, 0, id), s->received);
        s->received = 0;
    }
    stream_bytes(c, s, index, p, p + size);
}

/* A stream for ECHO has a message of its own; one for WATCH creates many watchers, a message each. */
static void open_streams(struct connection *c) {
    size_t step = c->kind == WATCH ? (size_t)stream_connections : held.size;
    for (int i = 0; i < c->stream_count; i++) {
        struct stream *s = &c->streams[i];
        s->id = c->next_stream, s->window = c->initial_window;
        c->next_stream += 2;
        open_stream(c, s->id, stream_path, 0);
        for (size_t n = c->first_stream + i; n < held.size; n += step) {
            send_data(c, s->id, held.all[n].bytes, held.all[n].size, false);
            s->window -= held.all[n].size;
        }
        if (s->window < 0 || c->window < 0) die("more watchers a stream than its window takes");
    }
}

/* Frames. */

static void settings(struct connection *c, const uint8_t *p, size_t size) {
    for (; size >= 6; p += 6, size -= 6) {
        int name = p[0] << 8 | p[1];
        uint32_t value = get32(p + 2);
        if (name == 1 && value < 4096) die("the server's header table is too small");
        if (name == 3) c->max_streams = value;
        if (name == 4) {
            for (int i = 0; i < c->stream_count; i++) c->streams[i].window += value - c->initial_window;
            c->initial_window = value;
        }
    }
    frame(c, 0, SETTINGS, ACK, 0);
    if (c->has_settings) return;
    c->has_settings = true, ready++;
    if (c->kind == UNARY && c->initial_window < (int64_t)largest)
        die("the body is larger than a stream's window");
}

static void one_frame(struct connection *c, int type, int flags, uint32_t stream, const uint8_t *p, size_t size) {
    if (type == DATA) {
        if (flags & PADDED) die("a padded frame");
        c->received += size;
        if (c->received > REPLENISH) {
            put32(frame(c, 4, WINDOW_UPDATE, 0, 0), c->received);
            c->received = 0;
        }
    }
    if (type == SETTINGS && !(flags & ACK)) settings(c, p, size);
    else if (type == PING && !(flags & ACK)) memcpy(frame(c, 8, PING, ACK, 0), p, 8);
    else if (type == GOAWAY) die("GOAWAY, code %u: %.*s", get32(p + 4), (int)size - 8, p + 8);
    else if (type == WINDOW_UPDATE && !stream) c->window += get32(p);
    else if (stream && c->kind != UNARY) stream_frame(c, type, flags, stream, p, size);
    else if (type == DATA || type == HEADERS || type == RST_STREAM) unary_frame(c, type, flags, stream, p, size);
}

static void receive(struct connection *c) {
    ssize_t got = recv(c->fd, c->in + c->in_size, READ_SIZE - c->in_size, 0);
    if (got < 0 && errno == EAGAIN) return;
    if (got <= 0) die("the server closed a connection: %s", got ? strerror(errno) : "end of file");
    c->in_size += got;
    uint8_t *p = c->in, *end = c->in + c->in_size;
    while (end - p >= 9) {
        size_t size = p[0] << 16 | p[1] << 8 | p[2];
        if (size > FRAME_MAX) die("a frame of %zu bytes", size);
        if ((size_t)(end - p) < 9 + size) break;
        one_frame(c, p[3], p[4], get32(p + 5) & WINDOW, p + 9, size);
        p += 9 + size;
    }
    c->in_size = end - p;
    memmove(c->in, p, c->in_size);
}

static void dial(struct connection *c, enum kind kind, int to_port) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(to_port)};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int on = 1;
    *c = (struct connection){.kind = kind, .fd = socket(AF_INET, SOCK_STREAM, 0), .next_stream = 1};
    c->window = c->initial_window = 65535, c->max_streams = UINT32_MAX;
    c->in = xrealloc(NULL, READ_SIZE), c->out = xrealloc(NULL, c->out_capacity = 1 << 16);
    if (kind == UNARY) c->slots = zeroed(SLOTS, sizeof *c->slots);
    if (connect(c->fd, (struct sockaddr *)&address, sizeof address)) die("connect: %s", strerror(errno));
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    fcntl(c->fd, F_SETFL, O_NONBLOCK);
    struct epoll_event e = {.events = EPOLLIN, .data.ptr = c};
    epoll_ctl(epoll, EPOLL_CTL_ADD, c->fd, &e);
    memcpy(reserve(c, 24), "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 24);
    uint8_t *p = frame(c, 6, SETTINGS, 0, 0);
    p[0] = 0, p[1] = 4;
    put32(p + 2, WINDOW);
    put32(frame(c, 4, WINDOW_UPDATE, 0, 0), WINDOW - 65535);
    flush(c);
}

/* The run. */

static bool poll_once(int timeout_ms) {
    struct epoll_event got[256];
    int size = epoll_wait(epoll, got, 256, timeout_ms);
    bool ticked = false;
    for (int i = 0; i < size; i++) {
        struct connection *c = got[i].data.ptr;
        uint64_t ticks;
        if (got[i].data.ptr == &timer) {
            ticked = read(timer, &ticks, sizeof ticks) > 0;
        } else if (got[i].data.ptr == &until_stdin) {
            epoll_ctl(epoll, EPOLL_CTL_DEL, STDIN_FILENO, NULL);
            stopping = true;
        } else {
            if (got[i].events & ~EPOLLOUT) receive(c);
            if (c->kind == UNARY && started && rate == 0) fill(c);
            flush(c);
        }
    }
    return ticked;
}

static void issue_due(void) {
    static int next;
    int64_t target = 1 + (int64_t)((now() - started) / 1e9 * rate);  /* the first is due at once */
    if (!stopping && target > due_total) due_total = target;
    if (count >= 0 && due_total > count) due_total = count;
    for (int tried = 0; issued < due_total && tried < connections; next = (next + 1) % connections) {
        struct connection *c = &all[next];
        tried = may_issue(c) ? 0 : tried + 1;
        if (tried) continue;
        issue(c, started + (int64_t)(issued / rate * 1e9));
    }
    for (int i = 0; i < connections; i++) flush(&all[i]);
}

static bool watchers_done(void) {
    return events >= calls[0].completed * seen_by;
}

/* Counts the watchers that did not get each event once. If they watch subsets, 1 means a wrong total. */
static int64_t wrong_watchers(void) {
    int64_t wrong = 0, sum = 0;
    for (int i = 0; i < watchers; i++) {
        sum += watcher_sums[i];
        wrong += watcher_events[i] != calls[0].completed || watcher_sums[i] != acknowledged_sum;
    }
    if (seen_by == watchers) return wrong;
    return events != calls[0].completed * seen_by || sum != acknowledged_sum * seen_by;
}

static void start(void) {
    started = now();
    if (guarded) measured_from = INT64_MAX;
    else measure();
    if (rate > 0) {
        struct itimerspec every = {.it_value = {0, 500000}, .it_interval = {0, 500000}};
        timerfd_settime(timer, 0, &every, NULL);
        return;
    }
    for (int i = 0; i < connections; i++) fill(&all[i]), flush(&all[i]);
}

static void run(void) {
    int64_t moved = now(), before = -1;
    while (ready < all_size) {
        poll_once(1000);
        if (now() - moved > STALL_NS) die("the server sent no SETTINGS");
    }
    for (int i = connections; i < all_size; i++)
        if (all[i].kind == WATCH) open_streams(&all[i]), flush(&all[i]);
    while (created < watchers) {
        poll_once(1000);
        if (now() - moved > STALL_NS) die("%lld of %d watchers", (long long)created, watchers);
    }
    start();
    for (int i = connections; i < all_size; i++)
        if (all[i].kind == ECHO) open_streams(&all[i]), flush(&all[i]);
    moved = started;
    for (;;) {
        poll_once(100);
        int64_t at = now();
        if (measured_to && at >= measured_to) stopping = true;
        if (rate > 0) issue_due();
        bool wanted = rate > 0 ? issued < due_total || (!stopping && (count < 0 || due_total < count)) : may_start();
        if (held.size && !watchers) wanted = !stopping;
        if (!wanted && !in_flight && watchers_done()) return;
        if (completed + events != before) before = completed + events, moved = at;
        if (at - moved > STALL_NS)
            die("no progress: %lld calls in flight, %lld events", (long long)in_flight, (long long)events);
    }
}

/* Reads all messages of a file, with spare capacity for a longer revision varint. */
static struct messages read_messages(const char *name) {
    struct messages found = {0};
    FILE *file = fopen(name, "rb");
    if (!file) die("%s: %s", name, strerror(errno));
    for (uint8_t prefix[5]; fread(prefix, 1, 5, file) == 5; found.size++) {
        struct message m = {.size = 5 + get32(prefix + 1)};
        m.bytes = memcpy(xrealloc(NULL, m.size + VARINT_MAX), prefix, 5);
        if (fread(m.bytes + 5, 1, m.size - 5, file) != m.size - 5) die("%s: half a message", name);
        if (m.size + VARINT_MAX > largest) largest = m.size + VARINT_MAX;
        if (!(found.size & (found.size + 1))) found.all = xrealloc(found.all, (2 * found.size + 2) * sizeof m);
        found.all[found.size] = m;
    }
    fclose(file);
    return found;
}

/* In a message, ten @ are the number of the call, and ten # the next of a number that runs over all
   of them: so one call can put many distinct keys. With --keys, ten # are a random number below that
   instead. Each run of ten $ and more is filled with bytes that differ from call to call. */
static void find_marks(struct marks *to, const struct message *m) {
    for (size_t i = 0; i + DIGITS <= m->size; i++) {
        if (!memcmp(m->bytes + i, "@@@@@@@@@@", DIGITS)) to->number_at[to->numbers++] = i;
        if (!memcmp(m->bytes + i, "##########", DIGITS)) to->running_at[to->runnings++] = i;
        if (!memcmp(m->bytes + i, "$$$$$$$$$$", DIGITS)) {
            size_t begin = i;
            while (i + 1 < m->size && m->bytes[i + 1] == '$') i++;
            to->random_at[to->randoms] = begin, to->random_size[to->randoms++] = i + 1 - begin;
        }
        if (to->numbers == MARKS || to->runnings == MARKS || to->randoms == MARKS) die("too many marks in a message");
    }
}

static void read_calls(struct calls *k, const char *name) {
    k->messages = read_messages(name);
    k->queue = zeroed(k->messages.size, sizeof *k->queue);
    for (size_t i = 0; i < k->messages.size; i++) requeue(k, i);
    if (k->messages.size == 1) find_marks(&marks[k - calls], k->messages.all);
}

/* Each --path begins a kind of calls; --body, --share and --records are of the last one. */
static const struct option options[] = {
    {"port", 1, 0, 'p'},        {"connections", 1, 0, 'c'}, {"streams", 1, 0, 'm'},
    {"path", 1, 0, 'P'},        {"body", 1, 0, 'b'},        {"share", 1, 0, 'x'},
    {"records", 1, 0, 'o'},     {"guarded", 0, 0, 'g'},     {"first", 1, 0, 'f'},
    {"count", 1, 0, 'n'},       {"seconds", 1, 0, 's'},     {"warm-up", 1, 0, 'w'},
    {"until-stdin", 0, 0, 'u'}, {"rate", 1, 0, 'R'},        {"watch", 1, 0, 'W'},
    {"echo", 1, 0, 'E'},        {"stream-body", 1, 0, 'B'}, {"stream-connections", 1, 0, 'C'},
    {"seen-by", 1, 0, 'S'},     {"events", 1, 0, 'e'},      {"stream-port", 1, 0, 'T'},
    {"keys", 1, 0, 'k'},        {0},
};

int main(int argc, char **argv) {
    enum kind kind = WATCH;
    for (int o; (o = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        struct calls *last = &calls[kinds ? kinds - 1 : 0];
        switch (o) {
        case 'p': port = atoi(optarg); break;
        case 'P':
            if (kinds == KINDS) die("more than %d kinds of calls", KINDS);
            calls[kinds++].path = optarg;
            break;
        case 'b': read_calls(last, optarg); break;
        case 'x': last->share = atoi(optarg); break;
        case 'o': last->record_file = optarg; break;
        case 'c': connections = atoi(optarg); break;
        case 'm': streams = atoi(optarg); break;
        case 'g': guarded = true; break;
        case 'n': count = atoll(optarg); break;
        case 's': seconds = atof(optarg); break;
        case 'w': warm_up = atof(optarg); break;
        case 'u': until_stdin = true; break;
        case 'R': rate = atof(optarg); break;
        case 'f': first = atoll(optarg); break;
        case 'k': key_space = atoll(optarg), srandom(now()); break; /* not the keys that the last run cached */
        case 'e': event_file = optarg; break;
        case 'W': stream_path = optarg; break;
        case 'E': stream_path = optarg, kind = ECHO; break;
        case 'B': held = read_messages(optarg); break;
        case 'S': seen_by = atoi(optarg); break;
        case 'C': stream_connections = atoi(optarg); break;
        case 'T':
            if (stream_port_count == STREAM_PORTS) die("more than %d stream ports", STREAM_PORTS);
            stream_ports[stream_port_count++] = atoi(optarg);
            break;
        default: return 2;
        }
    }
    snprintf(authority, sizeof authority, "127.0.0.1:%d", port);
    if (!kinds) connections = 0;
    if (stream_path && kind == WATCH) {
        watchers = held.size;
        if (!seen_by) seen_by = watchers;
        watcher_events = zeroed(watchers, sizeof *watcher_events);
        watcher_sums = zeroed(watchers, sizeof *watcher_sums);
        int64_t numbers = calls[0].messages.size > 1 ? (int64_t)calls[0].messages.size : first + count;
        if (numbers < first) die("watchers need a --count of calls, or a message for each key");
        sent_at = zeroed(numbers, sizeof *sent_at);
    }
    epoll = epoll_create1(0);
    timer = timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK);
    struct epoll_event e = {.events = EPOLLIN, .data.ptr = &timer};
    epoll_ctl(epoll, EPOLL_CTL_ADD, timer, &e);
    e = (struct epoll_event){.events = EPOLLIN, .data.ptr = &until_stdin};
    if (until_stdin && epoll_ctl(epoll, EPOLL_CTL_ADD, STDIN_FILENO, &e)) die("stdin: %s", strerror(errno));
    all_size = connections + (stream_path ? stream_connections : 0);
    all = zeroed(all_size, sizeof *all);
    for (int i = 0; i < connections; i++) dial(&all[i], UNARY, port);
    for (int i = connections; i < all_size; i++)
        dial(&all[i], kind, stream_port_count ? stream_ports[i % stream_port_count] : port);
    for (int i = connections, next = 0; i < all_size; i++) {
        /* Watcher w is on connection w modulo the connections; its id there is the quotient. */
        all[i].stream_count = kind == WATCH ? 1 : held.size / stream_connections;
        all[i].first_stream = kind == WATCH ? i - connections : next;
        next += all[i].stream_count;
        all[i].streams = zeroed(all[i].stream_count, sizeof *all[i].streams);
    }
    run();
    for (int i = 0; i < kinds; i++)
        if (calls[i].record_file) save(&calls[i].records, calls[i].record_file);
    if (event_file) save(&event_records, event_file);
    printf("{\"calls\": %lld, \"failed\": %lld, \"in_window\": %lld, \"seconds\": %.6f, "
           "\"events\": %lld, \"event_seconds\": %.6f, \"wrong_watchers\": %lld}\n",
           (long long)completed, (long long)failed, (long long)in_window,
           seconds > 0 ? seconds : (last_completed - started) / 1e9, (long long)events,
           events ? (last_event - started) / 1e9 : 0.0, (long long)wrong_watchers());
    return 0;
}
