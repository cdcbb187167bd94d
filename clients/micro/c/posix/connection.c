/* The way to the gateway: TCP, or standard input and output for a board at a serial port. */
#include "board.h"

#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

static int input = -1;
static int output = -1;
static const char *problem = "";

/* Return a connected socket on which no call waits for longer than the timeout; -1 on failure. */
static int open_socket(const struct addrinfo *address) {
    int descriptor = socket(address->ai_family, address->ai_socktype, address->ai_protocol);
    struct timeval timeout = {HIERFL_TIMEOUT_S, 0};
    int yes = 1;
    if (descriptor >= 0 &&
        !setsockopt(descriptor, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout) &&
        !setsockopt(descriptor, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes) &&
        !connect(descriptor, address->ai_addr, address->ai_addrlen)) {
        return descriptor;
    }
    problem = strerror(errno);
    close(descriptor);
    return -1;
}

bool connect_gateway(void *context) {
    (void)context;
    if (HIERFL_IS_SERIAL) {
        input = STDIN_FILENO;
        output = STDOUT_FILENO;
        return true;
    }
    char port[8];
    snprintf(port, sizeof port, "%d", HIERFL_PORT);
    struct addrinfo wanted;
    memset(&wanted, 0, sizeof wanted);
    wanted.ai_socktype = SOCK_STREAM;
    struct addrinfo *addresses;
    int error = getaddrinfo(HIERFL_HOST, port, &wanted, &addresses);
    if (error) {
        problem = gai_strerror(error);
        return false;
    }
    for (struct addrinfo *address = addresses; address && input < 0; address = address->ai_next) {
        input = open_socket(address);
    }
    freeaddrinfo(addresses);
    output = input;
#if HIERFL_USES_TLS
    const char *refusal = input < 0 ? NULL : begin_tls(input);
    if (refusal) {
        disconnect_gateway(context);
        problem = refusal;
    }
#endif
    if (input >= 0) {
        problem = "";
    }
    return input >= 0;
}

void disconnect_gateway(void *context) {
    (void)context;
#if HIERFL_USES_TLS
    end_tls();
#endif
    if (!HIERFL_IS_SERIAL) {
        close(input);
    }
    input = -1;
    output = -1;
}

static bool has_bytes(int milliseconds) {
    struct pollfd watched = {input, POLLIN, 0}; /* without a connection, this only sleeps */
    return poll(&watched, 1, milliseconds) > 0;
}

void wait_for_bytes(int milliseconds) {
    has_bytes(milliseconds);
}

int receive_bytes(void *context, uint8_t *data, size_t size) {
    (void)context;
#if HIERFL_USES_TLS
    return receive_tls(data, size);
#else
    if (!has_bytes(0)) {
        return 0;
    }
    ssize_t count = read(input, data, size);
    return count ? (int)count : -1;
#endif
}

int send_bytes(void *context, const uint8_t *data, size_t size) {
    (void)context;
#if HIERFL_USES_TLS
    return send_tls(data, size);
#else
    return (int)write(output, data, size);
#endif
}

const char *get_connection_problem(void) {
    return problem;
}
