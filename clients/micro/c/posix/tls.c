/* Mutual TLS with mbedTLS 2.28 to 4: the board shows its certificate, and requires its edge's. */
#include "board.h"

#include <mbedtls/error.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>
#include <mbedtls/version.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>

#define WITH_SIZE(text) (const unsigned char *)(text), sizeof(text)

#if MBEDTLS_VERSION_MAJOR < 4 /* later versions take their random numbers from PSA */
#include <mbedtls/ctr_drbg.h>
#include <mbedtls/entropy.h>

static mbedtls_entropy_context entropy;
static mbedtls_ctr_drbg_context generator;
#endif

static mbedtls_x509_crt authority;
static mbedtls_x509_crt certificate;
static mbedtls_pk_context key;
static mbedtls_ssl_config config;
static mbedtls_ssl_context session;
static mbedtls_net_context connection;

static bool wait_for_socket(int milliseconds) {
    struct pollfd watched = {connection.fd, POLLIN, 0};
    return poll(&watched, 1, milliseconds) > 0;
}

static int receive_without_waiting(void *context, unsigned char *data, size_t size) {
    return wait_for_socket(0) ? mbedtls_net_recv(context, data, size) : MBEDTLS_ERR_SSL_WANT_READ;
}

static int parse_key(void) {
#if MBEDTLS_VERSION_MAJOR == 3
    return mbedtls_pk_parse_key(&key, WITH_SIZE(HIERFL_KEY), NULL, 0, mbedtls_ctr_drbg_random,
                                &generator);
#else
    return mbedtls_pk_parse_key(&key, WITH_SIZE(HIERFL_KEY), NULL, 0);
#endif
}

/* Prepare a session, and return mbedTLS's error; `end_tls` frees it in any case. */
static int set_up_session(void) {
    mbedtls_x509_crt_init(&authority);
    mbedtls_x509_crt_init(&certificate);
    mbedtls_pk_init(&key);
    mbedtls_ssl_config_init(&config);
    mbedtls_ssl_init(&session);
    int error;
#if MBEDTLS_VERSION_MAJOR < 4
    mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_init(&generator);
    mbedtls_ssl_conf_rng(&config, mbedtls_ctr_drbg_random, &generator);
    if ((error = mbedtls_ctr_drbg_seed(&generator, mbedtls_entropy_func, &entropy, NULL, 0))) {
        return error;
    }
#endif
#if MBEDTLS_VERSION_MAJOR >= 3
    if ((error = psa_crypto_init())) {
        return error;
    }
#endif
    if ((error = mbedtls_x509_crt_parse(&authority, WITH_SIZE(HIERFL_CA))) ||
        (error = mbedtls_x509_crt_parse(&certificate, WITH_SIZE(HIERFL_CERTIFICATE))) ||
        (error = parse_key()) ||
        (error = mbedtls_ssl_config_defaults(&config, MBEDTLS_SSL_IS_CLIENT,
                                             MBEDTLS_SSL_TRANSPORT_STREAM,
                                             MBEDTLS_SSL_PRESET_DEFAULT)) ||
        (error = mbedtls_ssl_conf_own_cert(&config, &certificate, &key))) {
        return error;
    }
#if MBEDTLS_VERSION_MAJOR < 3
    mbedtls_ssl_conf_min_version(&config, MBEDTLS_SSL_MAJOR_VERSION_3, MBEDTLS_SSL_MINOR_VERSION_3);
#endif
    mbedtls_ssl_conf_authmode(&config, MBEDTLS_SSL_VERIFY_REQUIRED);
    mbedtls_ssl_conf_ca_chain(&config, &authority, NULL);
    mbedtls_ssl_set_bio(&session, &connection, mbedtls_net_send, receive_without_waiting, NULL);
    error = mbedtls_ssl_setup(&session, &config);
    /* Without the name, any member of the federation could pose as the gateway. */
    return error ? error : mbedtls_ssl_set_hostname(&session, HIERFL_EDGE);
}

const char *begin_tls(int descriptor) {
    static char problem[200];
    connection.fd = descriptor;
    int error = set_up_session();
    if (!error) {
        do {
            error = mbedtls_ssl_handshake(&session);
        } while (error == MBEDTLS_ERR_SSL_WANT_READ && wait_for_socket(1000 * HIERFL_TIMEOUT_S));
    }
    if (error == MBEDTLS_ERR_X509_CERT_VERIFY_FAILED) {
        uint32_t flaws = mbedtls_ssl_get_verify_result(&session);
        mbedtls_x509_crt_verify_info(problem, sizeof problem, "", flaws);
        problem[strcspn(problem, "\n")] = 0;
    } else {
        mbedtls_strerror(error, problem, sizeof problem);
    }
    return error ? problem : NULL;
}

void end_tls(void) {
    mbedtls_ssl_free(&session);
    mbedtls_ssl_config_free(&config);
    mbedtls_pk_free(&key);
    mbedtls_x509_crt_free(&certificate);
    mbedtls_x509_crt_free(&authority);
#if MBEDTLS_VERSION_MAJOR < 4
    mbedtls_ctr_drbg_free(&generator);
    mbedtls_entropy_free(&entropy);
#endif
}

int receive_tls(uint8_t *data, size_t size) {
    int count = mbedtls_ssl_read(&session, data, size);
#ifdef MBEDTLS_ERR_SSL_RECEIVED_NEW_SESSION_TICKET
    if (count == MBEDTLS_ERR_SSL_RECEIVED_NEW_SESSION_TICKET) {
        return 0;
    }
#endif
    if (count == MBEDTLS_ERR_SSL_WANT_READ) {
        return 0;
    }
    return count ? count : -1;
}

int send_tls(const uint8_t *data, size_t size) {
    return mbedtls_ssl_write(&session, data, size);
}
