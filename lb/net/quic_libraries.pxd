# The parts of ngtcp2, nghttp3 and GnuTLS that `quic.pyx` uses. The C compiler checks them against the headers.

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t


cdef extern from "<malloc.h>":
    size_t malloc_usable_size(void *)


cdef extern from "<sys/socket.h>":
    enum:
        AF_INET6


cdef extern from "<gnutls/crypto.h>":
    ctypedef void *gnutls_session_t
    ctypedef void *gnutls_priority_t
    ctypedef void *gnutls_certificate_credentials_t
    ctypedef struct gnutls_datum_t:
        unsigned char *data
        unsigned size
    enum:
        GNUTLS_SERVER, GNUTLS_NO_TICKETS, GNUTLS_CRD_CERTIFICATE, GNUTLS_X509_FMT_PEM, GNUTLS_ALPN_MANDATORY
        GNUTLS_RND_RANDOM, GNUTLS_E_UNRECOGNIZED_NAME, GNUTLS_E_NO_APPLICATION_PROTOCOL
        GNUTLS_A_UNEXPECTED_MESSAGE
    const char *gnutls_check_version(const char *)
    const char *gnutls_strerror(int)
    int gnutls_rnd(int, void *, size_t)
    int gnutls_init(gnutls_session_t *, unsigned)
    void gnutls_deinit(gnutls_session_t)
    int gnutls_priority_init(gnutls_priority_t *, const char *, const char **)
    int gnutls_priority_set(gnutls_session_t, gnutls_priority_t)
    int gnutls_certificate_allocate_credentials(gnutls_certificate_credentials_t *)
    void gnutls_certificate_free_credentials(gnutls_certificate_credentials_t)
    int gnutls_certificate_set_x509_key_mem(gnutls_certificate_credentials_t, gnutls_datum_t *, gnutls_datum_t *, int)
    int gnutls_credentials_set(gnutls_session_t, int, void *)
    int gnutls_alpn_set_protocols(gnutls_session_t, gnutls_datum_t *, unsigned, unsigned)
    int gnutls_alpn_get_selected_protocol(gnutls_session_t, gnutls_datum_t *)
    int gnutls_server_name_get(gnutls_session_t, void *, size_t *, unsigned *, unsigned)
    void gnutls_handshake_set_post_client_hello_function(gnutls_session_t, int (*)(gnutls_session_t) noexcept)
    void gnutls_session_set_ptr(gnutls_session_t, void *)
    void *gnutls_session_get_ptr(gnutls_session_t)


cdef extern from "<ngtcp2/ngtcp2_crypto_gnutls.h>":
    """
    #include <ngtcp2/ngtcp2_crypto.h>
    static void set_crypto_callbacks(ngtcp2_callbacks *callbacks) {
        callbacks->recv_client_initial = ngtcp2_crypto_recv_client_initial_cb;
        callbacks->encrypt = ngtcp2_crypto_encrypt_cb;
        callbacks->decrypt = ngtcp2_crypto_decrypt_cb;
        callbacks->hp_mask = ngtcp2_crypto_hp_mask_cb;
        callbacks->update_key = ngtcp2_crypto_update_key_cb;
        callbacks->delete_crypto_aead_ctx = ngtcp2_crypto_delete_crypto_aead_ctx_cb;
        callbacks->delete_crypto_cipher_ctx = ngtcp2_crypto_delete_crypto_cipher_ctx_cb;
        callbacks->get_path_challenge_data = ngtcp2_crypto_get_path_challenge_data_cb;
        callbacks->version_negotiation = ngtcp2_crypto_version_negotiation_cb;
    }
    """
    enum:
        NGTCP2_ERR_CALLBACK_FAILURE, NGTCP2_ERR_CRYPTO, NGTCP2_ERR_DRAINING, NGTCP2_ERR_DROP_CONN, NGTCP2_ERR_RETRY
        NGTCP2_ERR_IDLE_CLOSE, NGTCP2_ERR_HANDSHAKE_TIMEOUT, NGTCP2_ERR_WRITE_MORE, NGTCP2_ERR_STREAM_SHUT_WR
        NGTCP2_ERR_STREAM_DATA_BLOCKED, NGTCP2_ERR_STREAM_NOT_FOUND, NGTCP2_STREAM_DATA_FLAG_FIN
        NGTCP2_WRITE_STREAM_FLAG_MORE, NGTCP2_WRITE_STREAM_FLAG_FIN, NGTCP2_STREAM_CLOSE_FLAG_APP_ERROR_CODE_SET
        NGTCP2_TOKEN_TYPE_RETRY, NGTCP2_CRYPTO_MAX_RETRY_TOKENLEN2, NGTCP2_CRYPTO_TOKEN_MAGIC_RETRY2
        NGTCP2_STATELESS_RESET_TOKENLEN, NGTCP2_MAX_CIDLEN, NGTCP2_ERR_CRYPTO_BUFFER_EXCEEDED
    ctypedef enum ngtcp2_encryption_level:
        NGTCP2_ENCRYPTION_LEVEL_1RTT
    ctypedef struct ngtcp2_conn
    ctypedef struct ngtcp2_rand_ctx
    ctypedef struct ngtcp2_sockaddr
    ctypedef struct ngtcp2_vec
    ctypedef struct ngtcp2_ccerr:
        uint64_t error_code
    ctypedef struct ngtcp2_cid:
        size_t datalen
        uint8_t *data
    ctypedef struct ngtcp2_pkt_hd:
        ngtcp2_cid dcid, scid
        const uint8_t *token
        size_t tokenlen
        uint32_t version
    ctypedef struct ngtcp2_addr:
        ngtcp2_sockaddr *addr
        unsigned addrlen
    ctypedef struct ngtcp2_path:
        ngtcp2_addr local, remote
    ctypedef struct ngtcp2_path_storage:
        ngtcp2_path path
    ctypedef struct ngtcp2_conn_info:
        uint64_t smoothed_rtt
    ctypedef struct ngtcp2_mem:
        void *user_data
        void *(*malloc)(size_t, void *) noexcept
        void (*free)(void *, void *) noexcept
        void *(*calloc)(size_t, size_t, void *) noexcept
        void *(*realloc)(void *, size_t, void *) noexcept
    enum: NGTCP2_CC_ALGO_BBR
    ctypedef struct ngtcp2_settings:
        uint64_t initial_ts, handshake_timeout
        const uint8_t *token
        size_t tokenlen
        int token_type, cc_algo
    ctypedef struct ngtcp2_transport_params:
        ngtcp2_cid original_dcid, retry_scid
        uint8_t original_dcid_present, retry_scid_present, stateless_reset_token_present
        uint8_t *stateless_reset_token
        uint64_t initial_max_stream_data_bidi_remote, initial_max_stream_data_uni, initial_max_data
        uint64_t initial_max_streams_bidi, initial_max_streams_uni, max_idle_timeout, active_connection_id_limit
    ctypedef struct ngtcp2_callbacks:
        int (*recv_crypto_data)(ngtcp2_conn *, ngtcp2_encryption_level, uint64_t, const uint8_t *, size_t, void *) noexcept
        int (*handshake_completed)(ngtcp2_conn *, void *) except? -1
        int (*stream_open)(ngtcp2_conn *, int64_t, void *) except? -1
        int (*recv_stream_data)(ngtcp2_conn *, uint32_t, int64_t, uint64_t, const uint8_t *, size_t, void *, void *) except? -1
        int (*acked_stream_data_offset)(ngtcp2_conn *, int64_t, uint64_t, uint64_t, void *, void *) except? -1
        int (*stream_close)(ngtcp2_conn *, uint32_t, int64_t, uint64_t, void *, void *) except? -1
        int (*stream_reset)(ngtcp2_conn *, int64_t, uint64_t, uint64_t, void *, void *) except? -1
        int (*extend_max_remote_streams_bidi)(ngtcp2_conn *, uint64_t, void *) except? -1
        int (*extend_max_stream_data)(ngtcp2_conn *, int64_t, uint64_t, void *, void *) except? -1
        int (*get_new_connection_id)(ngtcp2_conn *, ngtcp2_cid *, uint8_t *, size_t, void *) except? -1
        int (*remove_connection_id)(ngtcp2_conn *, const ngtcp2_cid *, void *) except? -1
        void (*rand)(uint8_t *, size_t, const ngtcp2_rand_ctx *) noexcept
    ctypedef struct ngtcp2_crypto_conn_ref:
        ngtcp2_conn *(*get_conn)(ngtcp2_crypto_conn_ref *) noexcept
        void *user_data

    void set_crypto_callbacks(ngtcp2_callbacks *)
    const char *ngtcp2_strerror(int)
    int ngtcp2_accept(ngtcp2_pkt_hd *, const uint8_t *, size_t)
    void ngtcp2_cid_init(ngtcp2_cid *, const uint8_t *, size_t)
    void ngtcp2_path_storage_zero(ngtcp2_path_storage *)
    int ngtcp2_path_eq(const ngtcp2_path *, const ngtcp2_path *)
    void ngtcp2_settings_default(ngtcp2_settings *)
    void ngtcp2_transport_params_default(ngtcp2_transport_params *)
    int ngtcp2_conn_server_new(
        ngtcp2_conn **, ngtcp2_cid *, ngtcp2_cid *, ngtcp2_path *, uint32_t, ngtcp2_callbacks *, ngtcp2_settings *,
        ngtcp2_transport_params *, ngtcp2_mem *, void *)
    void ngtcp2_conn_del(ngtcp2_conn *)
    void ngtcp2_conn_set_tls_native_handle(ngtcp2_conn *, void *)
    int ngtcp2_conn_read_pkt(ngtcp2_conn *, ngtcp2_path *, void *, const uint8_t *, size_t, uint64_t)
    ssize_t ngtcp2_conn_writev_stream(
        ngtcp2_conn *, ngtcp2_path *, void *, uint8_t *, size_t, ssize_t *, uint32_t, int64_t, ngtcp2_vec *, size_t, uint64_t)
    ssize_t ngtcp2_conn_write_connection_close(ngtcp2_conn *, ngtcp2_path *, void *, uint8_t *, size_t, ngtcp2_ccerr *, uint64_t)
    void ngtcp2_conn_update_pkt_tx_time(ngtcp2_conn *, uint64_t)
    uint64_t ngtcp2_conn_get_expiry(ngtcp2_conn *)
    int ngtcp2_conn_handle_expiry(ngtcp2_conn *, uint64_t)
    void ngtcp2_conn_set_keep_alive_timeout(ngtcp2_conn *, uint64_t)
    const ngtcp2_transport_params *ngtcp2_conn_get_remote_transport_params(ngtcp2_conn *)
    void ngtcp2_conn_get_conn_info(ngtcp2_conn *, ngtcp2_conn_info *)
    const ngtcp2_path *ngtcp2_conn_get_path(ngtcp2_conn *)
    size_t ngtcp2_conn_get_path_max_tx_udp_payload_size(ngtcp2_conn *)
    uint64_t ngtcp2_conn_get_pto(ngtcp2_conn *)
    size_t ngtcp2_conn_get_send_quantum(ngtcp2_conn *)
    uint64_t ngtcp2_conn_get_max_data_left(ngtcp2_conn *)
    uint64_t ngtcp2_conn_get_max_stream_data_left(ngtcp2_conn *, int64_t)
    uint8_t ngtcp2_conn_get_tls_alert(ngtcp2_conn *)
    void ngtcp2_conn_set_tls_alert(ngtcp2_conn *, uint8_t)
    int ngtcp2_conn_open_uni_stream(ngtcp2_conn *, int64_t *, void *)
    int ngtcp2_conn_shutdown_stream(ngtcp2_conn *, uint32_t, int64_t, uint64_t)
    int ngtcp2_conn_shutdown_stream_read(ngtcp2_conn *, uint32_t, int64_t, uint64_t)
    int ngtcp2_conn_extend_max_stream_offset(ngtcp2_conn *, int64_t, uint64_t)
    void ngtcp2_conn_extend_max_offset(ngtcp2_conn *, uint64_t)
    void ngtcp2_conn_extend_max_streams_bidi(ngtcp2_conn *, size_t)
    void ngtcp2_ccerr_default(ngtcp2_ccerr *)
    void ngtcp2_ccerr_set_liberr(ngtcp2_ccerr *, int, const uint8_t *, size_t)
    void ngtcp2_ccerr_set_tls_alert(ngtcp2_ccerr *, uint8_t, const uint8_t *, size_t)
    void ngtcp2_ccerr_set_application_error(ngtcp2_ccerr *, uint64_t, const uint8_t *, size_t)
    int ngtcp2_crypto_recv_crypto_data_cb(ngtcp2_conn *, ngtcp2_encryption_level, uint64_t, const uint8_t *, size_t, void *)
    int ngtcp2_crypto_gnutls_configure_server_session(gnutls_session_t)
    ssize_t ngtcp2_crypto_generate_retry_token2(
        uint8_t *, const uint8_t *, size_t, uint32_t, ngtcp2_sockaddr *, unsigned, ngtcp2_cid *, ngtcp2_cid *, uint64_t)
    int ngtcp2_crypto_verify_retry_token2(
        ngtcp2_cid *, const uint8_t *, size_t, const uint8_t *, size_t, uint32_t, ngtcp2_sockaddr *, unsigned,
        ngtcp2_cid *, uint64_t, uint64_t)
    ssize_t ngtcp2_crypto_write_retry(
        uint8_t *, size_t, uint32_t, ngtcp2_cid *, ngtcp2_cid *, ngtcp2_cid *, const uint8_t *, size_t)
    ssize_t ngtcp2_crypto_write_connection_close(
        uint8_t *, size_t, uint32_t, ngtcp2_cid *, ngtcp2_cid *, uint64_t, const uint8_t *, size_t)
    ctypedef struct ngtcp2_info:
        const char *version_str
    const ngtcp2_info *ngtcp2_version(int)


cdef extern from "<nghttp3/nghttp3.h>":
    enum:
        NGHTTP3_ERR_WOULDBLOCK, NGHTTP3_ERR_STREAM_NOT_FOUND, NGHTTP3_DATA_FLAG_EOF, NGHTTP3_DATA_FLAG_NO_END_STREAM
        NGHTTP3_H3_NO_ERROR, NGHTTP3_H3_REQUEST_CANCELLED, NGHTTP3_H3_GENERAL_PROTOCOL_ERROR, NGHTTP3_DEFAULT_URGENCY
        NGHTTP3_ERR_QPACK_HEADER_TOO_LARGE, NGHTTP3_H3_EXCESSIVE_LOAD, NGHTTP3_H3_FRAME_UNEXPECTED, NGHTTP3_H3_FRAME_ERROR
        NGHTTP3_H3_REQUEST_REJECTED, NGHTTP3_H3_REQUEST_INCOMPLETE, NGHTTP3_QPACK_DECOMPRESSION_FAILED
        NGHTTP3_QPACK_DECODE_FLAG_EMIT, NGHTTP3_QPACK_DECODE_FLAG_BLOCKED
    ctypedef struct nghttp3_qpack_decoder
    ctypedef struct nghttp3_qpack_stream_context
    ctypedef struct nghttp3_conn
    ctypedef struct nghttp3_rcbuf
    ctypedef struct nghttp3_mem
    ctypedef struct nghttp3_vec:
        uint8_t *base
        size_t len
    ctypedef struct nghttp3_nv:
        const uint8_t *name
        const uint8_t *value
        size_t namelen, valuelen
        uint8_t flags
    ctypedef struct nghttp3_qpack_nv:
        nghttp3_rcbuf *name
        nghttp3_rcbuf *value
    ctypedef struct nghttp3_pri:
        uint32_t urgency
        uint8_t inc
    ctypedef struct nghttp3_settings:
        uint64_t max_field_section_size
        size_t qpack_encoder_max_dtable_capacity
    ctypedef struct nghttp3_data_reader:
        ssize_t (*read_data)(nghttp3_conn *, int64_t, nghttp3_vec *, size_t, uint32_t *, void *, void *) except? -1
    ctypedef struct nghttp3_callbacks:
        int (*acked_stream_data)(nghttp3_conn *, int64_t, uint64_t, void *, void *) except? -1
        int (*stop_sending)(nghttp3_conn *, int64_t, uint64_t, void *, void *) except? -1
        int (*reset_stream)(nghttp3_conn *, int64_t, uint64_t, void *, void *) except? -1

    uint64_t nghttp3_err_infer_quic_app_error_code(int)
    nghttp3_vec nghttp3_rcbuf_get_buf(nghttp3_rcbuf *)
    void nghttp3_rcbuf_decref(nghttp3_rcbuf *)
    int nghttp3_qpack_decoder_new(nghttp3_qpack_decoder **, size_t, size_t, nghttp3_mem *)
    void nghttp3_qpack_decoder_del(nghttp3_qpack_decoder *)
    int nghttp3_qpack_stream_context_new(nghttp3_qpack_stream_context **, int64_t, nghttp3_mem *)
    void nghttp3_qpack_stream_context_del(nghttp3_qpack_stream_context *)
    ssize_t nghttp3_qpack_decoder_read_request(
        nghttp3_qpack_decoder *, nghttp3_qpack_stream_context *, nghttp3_qpack_nv *, uint8_t *, const uint8_t *, size_t, int)
    void nghttp3_settings_default(nghttp3_settings *)
    int nghttp3_conn_server_new(nghttp3_conn **, nghttp3_callbacks *, nghttp3_settings *, nghttp3_mem *, void *)
    void nghttp3_conn_del(nghttp3_conn *)
    int nghttp3_conn_bind_control_stream(nghttp3_conn *, int64_t)
    int nghttp3_conn_bind_qpack_streams(nghttp3_conn *, int64_t, int64_t)
    void nghttp3_conn_set_max_client_streams_bidi(nghttp3_conn *, uint64_t)
    int nghttp3_conn_set_server_stream_priority(nghttp3_conn *, int64_t, nghttp3_pri *)
    ssize_t nghttp3_conn_read_stream(nghttp3_conn *, int64_t, const uint8_t *, size_t, int)
    ssize_t nghttp3_conn_writev_stream(nghttp3_conn *, int64_t *, int *, nghttp3_vec *, size_t)
    int nghttp3_conn_add_write_offset(nghttp3_conn *, int64_t, size_t)
    int nghttp3_conn_add_ack_offset(nghttp3_conn *, int64_t, uint64_t)
    void nghttp3_conn_block_stream(nghttp3_conn *, int64_t)
    int nghttp3_conn_unblock_stream(nghttp3_conn *, int64_t)
    int nghttp3_conn_resume_stream(nghttp3_conn *, int64_t)
    void nghttp3_conn_shutdown_stream_write(nghttp3_conn *, int64_t)
    int nghttp3_conn_close_stream(nghttp3_conn *, int64_t, uint64_t)
    int nghttp3_conn_submit_info(nghttp3_conn *, int64_t, nghttp3_nv *, size_t)
    int nghttp3_conn_submit_response(nghttp3_conn *, int64_t, nghttp3_nv *, size_t, nghttp3_data_reader *)
    int nghttp3_conn_submit_trailers(nghttp3_conn *, int64_t, nghttp3_nv *, size_t)
    int nghttp3_conn_submit_shutdown_notice(nghttp3_conn *)
    int nghttp3_conn_shutdown(nghttp3_conn *)
    ctypedef struct nghttp3_info:
        const char *version_str
    const nghttp3_info *nghttp3_version(int)
