# cython: language_level=3, boundscheck=True, wraparound=False, nonecheck=True, auto_pickle=False
"""
A thin binding to ngtcp2 (QUIC), nghttp3 (HTTP/3 and QPACK) and GnuTLS. `quic.pyi` documents it.

It does no I/O and has no policy. The libraries' callbacks only record what has happened to a stream, and
`dispatch` reports that later, so Python code never changes a connection from within a library call.
A callback that raises makes its library call fail, and `check` then passes the exception on.
The libraries abort the process if they are misused, so arguments are checked here, and they get only the
input that a server needs.

The frames of request streams are read here, and nghttp3 only decompresses their fields. Its own reader
silently removes invalid fields, and does not report the frames that it skips.
"""

cimport cython
from cpython.exc cimport PyErr_Occurred
from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport abort, calloc, free, malloc, realloc
from libc.string cimport memcpy

from lb.net.quic_libraries cimport *

from collections import deque

cdef enum:
    ADDRESS_BYTES = 28  # The size of a `sockaddr_in6`. A path consists of two.
    PACKET_BYTES_MAX = 1452  # This is ngtcp2's default limit, which fits Ethernet with IPv6.
    PACKET_BYTES_MIN = 1200  # Every path must carry this size (RFC 9000 14).
    SEGMENTS_MAX = 44  # A UDP send of this many packets stays below 64 KiB.
    PULL_BYTES_MAX = 32768  # The body bytes that nghttp3 gets at a time, before the next stream's turn.
    VECTORS_MAX = 16
    BLACK_HOLE_PROBES = 4  # Ordinary loss is repaired within this many probe timeouts.
    UNIDIRECTIONAL_STREAMS_MAX = 16  # HTTP/3 needs three, and clients may open reserved types.
    TLS_BYTES_MAX = 16384  # The size of a client's handshake messages at each encryption level.
    FIELD_BYTES = 32  # The overhead of a field in a size limit (RFC 9114 4.2.2).
    OBJECT_BYTES = 64  # The approximate memory of a `bytes` object, without its content.

# What input that carries no request adds to `Connection.ignored`, which counts in bytes that are skipped.
cdef enum:
    FRAME_COST = 16384  # This is the most that one frame of HTTP/2 can make a server skip.
    INSTRUCTION_BYTE_COST = 256  # Settings and QPACK instructions are parsed byte by byte.

# Frame and stream types (RFC 9114 11.2, RFC 9204 4.2).
cdef enum:
    DATA = 0x00
    HEADERS = 0x01
    SETTINGS = 0x04
    GOAWAY = 0x07
    CONTINUATION = 0x09  # Each type up to this one is defined, or is forbidden because HTTP/2 uses it.
    MAX_PUSH_ID = 0x0D
    CONTROL_STREAM = 0x00
    DECODER_STREAM = 0x03

cdef gnutls_priority_t priorities
cdef ngtcp2_callbacks quic_callbacks
cdef nghttp3_callbacks http_callbacks
cdef nghttp3_data_reader body_reader


def library_versions():
    return {
        "ngtcp2": ngtcp2_version(0).version_str.decode(),
        "nghttp3": nghttp3_version(0).version_str.decode(),
        "GnuTLS": gnutls_check_version(NULL).decode(),
    }


class ConnectionEnded(Exception):
    pass


cdef int check_tls(int result) except -1:
    if result < 0:
        raise ValueError(gnutls_strerror(result).decode())
    return 0


cdef int raise_pending() except -1:
    """Raise the exception that a callback has left, if any."""
    return -1 if PyErr_Occurred() else 0


cdef bint is_ipv6(const char *address) noexcept:
    cdef unsigned short family
    memcpy(&family, address, sizeof(family))
    return family == AF_INET6


cdef int set_path(ngtcp2_path *path, bytes packed) except -1:
    """Make `path` point into `packed`, which must outlive it."""
    if len(packed) != 2 * ADDRESS_BYTES or not is_ipv6(packed) or not is_ipv6(<char *> packed + ADDRESS_BYTES):
        raise ValueError("a path must consist of two IPv6 socket addresses")
    path.local.addr = <ngtcp2_sockaddr *> <char *> packed
    path.remote.addr = <ngtcp2_sockaddr *> (<char *> packed + ADDRESS_BYTES)
    path.local.addrlen = path.remote.addrlen = ADDRESS_BYTES
    return 0


cdef bytes pack_path(const ngtcp2_path *path):
    return (<char *> path.local.addr)[:path.local.addrlen] + (<char *> path.remote.addr)[:path.remote.addrlen]


cdef int set_id(ngtcp2_cid *target, bytes value) except -1:
    if len(value) > NGTCP2_MAX_CIDLEN:
        raise ValueError("the connection ID is too long")
    ngtcp2_cid_init(target, value, len(value))
    return 0


@cython.final
cdef class Credentials:
    cdef gnutls_certificate_credentials_t handle

    def __cinit__(self, pems):
        cdef gnutls_datum_t datum
        cdef bytes pem
        check_tls(gnutls_certificate_allocate_credentials(&self.handle))
        for pem in pems:
            datum.data, datum.size = pem, len(pem)
            check_tls(gnutls_certificate_set_x509_key_mem(self.handle, &datum, &datum, GNUTLS_X509_FMT_PEM))

    def __dealloc__(self):
        if self.handle:
            gnutls_certificate_free_credentials(self.handle)


@cython.final
cdef class Initial:
    cdef bytes datagram, path_bytes  # `header` and `path` point into these.
    cdef ngtcp2_pkt_hd header
    cdef ngtcp2_path path
    cdef ngtcp2_cid original_id
    cdef readonly bint is_validated

    def __cinit__(self, bytes datagram not None, bytes path not None):
        self.datagram, self.path_bytes = datagram, path
        set_path(&self.path, path)
        if ngtcp2_accept(&self.header, datagram, len(datagram)):
            raise ValueError("the datagram cannot start a connection")
        self.original_id = self.header.dcid

    @property
    def has_retry_token(self):
        return self.header.tokenlen > 0 and self.header.token[0] == NGTCP2_CRYPTO_TOKEN_MAGIC_RETRY2

    def validate(self, bytes secret not None, uint64_t lifetime, uint64_t now):
        cdef ngtcp2_cid original
        if self.has_retry_token and not ngtcp2_crypto_verify_retry_token2(
            &original, self.header.token, self.header.tokenlen, secret, len(secret), self.header.version,
            self.path.remote.addr, ADDRESS_BYTES, &self.header.dcid, lifetime, now,
        ):
            self.original_id, self.is_validated = original, True
        return self.is_validated

    def retry(self, bytes secret not None, bytes connection_id not None, uint64_t now):
        cdef uint8_t[NGTCP2_CRYPTO_MAX_RETRY_TOKENLEN2] token
        cdef uint8_t[PACKET_BYTES_MAX] packet
        cdef ngtcp2_cid new_id
        set_id(&new_id, connection_id)
        cdef ssize_t size = ngtcp2_crypto_generate_retry_token2(
            token, secret, len(secret), self.header.version, self.path.remote.addr, ADDRESS_BYTES, &new_id,
            &self.header.dcid, now,
        )
        if size > 0:
            size = ngtcp2_crypto_write_retry(
                packet, sizeof(packet), self.header.version, &self.header.scid, &new_id, &self.header.dcid, token, size
            )
        return packet[:max(size, 0)]

    def refusal(self, uint32_t code):
        cdef uint8_t[PACKET_BYTES_MAX] packet
        cdef ssize_t size = ngtcp2_crypto_write_connection_close(
            packet, sizeof(packet), self.header.version, &self.header.scid, &self.header.dcid, code, NULL, 0
        )
        return packet[:max(size, 0)]


cdef class FrameReader:
    """The position in a stream's frames, whose headers may be split between packets."""

    cdef uint64_t kind, left  # These are the current frame's type, and the bytes of it that remain.
    cdef uint64_t integer
    cdef int missing  # This many bytes remain of `integer`.
    cdef bint has_kind

    @cython.final
    cdef bint read_integer(self, uint8_t byte) noexcept:
        """Add a byte to `integer`, and return whether it was the last one (RFC 9000 16)."""
        if self.missing:
            self.integer, self.missing = self.integer << 8 | byte, self.missing - 1
        else:
            self.integer, self.missing = byte & 0x3F, (1 << (byte >> 6)) - 1
        return not self.missing

    @cython.final
    cdef bint read_header(self, uint8_t byte) noexcept:
        """Add a byte to a frame's header, and return whether it was the last one (RFC 9114 7.1)."""
        if not self.read_integer(byte):
            return False
        self.has_kind = not self.has_kind
        if self.has_kind:
            self.kind = self.integer
        else:
            self.left = self.integer
        return not self.has_kind


@cython.final
@cython.no_gc
cdef class Stream(FrameReader):
    """What has happened to a request stream since the last `dispatch`, and its response body."""

    cdef int64_t id
    cdef uint64_t opened
    # Each section has its own decoder, because a decoder cannot continue after a field that is too long.
    cdef nghttp3_qpack_decoder *decoder
    cdef nghttp3_qpack_stream_context *section
    cdef list fields  # The header or trailer section that is arriving, or None if it is too large.
    cdef size_t field_bytes, field_count
    cdef list head, data
    cdef bint has_head, head_reported, body_ended, request_ended, end_reported, is_changed, is_over
    cdef uint64_t error_code
    cdef object unsent, unacked  # These queues hold pieces of the body. A piece can be in both.
    cdef size_t unsent_offset, unacked_offset, pulled, acked
    cdef uint64_t in_flight, waiting_since  # The bytes that await acknowledgement, and when they last advanced.
    cdef bint has_response, response_ended, has_trailers

    cdef void free_decoder(self) noexcept:
        if self.section:
            nghttp3_qpack_stream_context_del(self.section)
        if self.decoder:
            nghttp3_qpack_decoder_del(self.decoder)
        self.section, self.decoder = NULL, NULL


@cython.final
cdef class UnidirectionalStream(FrameReader):
    cdef uint64_t type
    cdef bint has_type, has_settings  # The latter is set once the header of the first frame is complete.


@cython.final
@cython.no_gc_clear
cdef class Connection:
    cdef ngtcp2_conn *quic
    cdef nghttp3_conn *http
    cdef gnutls_session_t tls
    cdef ngtcp2_crypto_conn_ref reference
    cdef ngtcp2_mem allocator
    cdef ngtcp2_ccerr error
    cdef object owner
    cdef Credentials credentials
    cdef dict streams, unidirectional
    cdef list changed
    cdef size_t head_bytes_max, fields_max, advertised_head_bytes, block_bytes_max
    cdef uint64_t ignored
    cdef uint64_t streams_max, keep_alive, latest, black_hole, black_hole_checked
    cdef ssize_t packet_bytes_max
    cdef int goaways  # This is 1 after the notice, and 2 after the final GOAWAY.
    cdef int64_t unsent_end  # This stream has only its end left to send, or the value is -1.
    cdef bint has_ended, is_silent, has_error, is_in_library
    cdef bytes last_path
    cdef bytes held_packet, held_path  # This packet could not join the previous batch.
    cdef readonly bint is_established
    cdef readonly ssize_t library_bytes, held_bytes, incomplete_heads

    def __cinit__(self, owner, Initial initial not None, limits, uint64_t now):
        cdef ngtcp2_settings settings
        cdef ngtcp2_transport_params params
        cdef ngtcp2_cid own_id
        self.owner, self.streams, self.unidirectional, self.changed = owner, {}, {}, []
        self.head_bytes_max, self.fields_max, self.block_bytes_max = limits.head_bytes, limits.fields, limits.block_bytes
        self.advertised_head_bytes, self.streams_max = limits.advertised_head_bytes, limits.streams
        self.keep_alive, self.unsent_end = limits.keep_alive_ns, -1
        self.black_hole, self.packet_bytes_max = limits.black_hole_ns, PACKET_BYTES_MAX
        self.allocator = ngtcp2_mem(&self.library_bytes, count_malloc, count_free, count_calloc, count_realloc)
        ngtcp2_ccerr_default(&self.error)
        ngtcp2_settings_default(&settings)
        settings.initial_ts, settings.handshake_timeout = self.advance(now), limits.handshake_ns
        settings.cc_algo = NGTCP2_CC_ALGO_BBR  # The default, CUBIC, takes any loss for congestion.
        ngtcp2_transport_params_default(&params)
        params.initial_max_stream_data_bidi_remote = params.initial_max_stream_data_uni = limits.window
        params.initial_max_data = limits.window
        params.initial_max_streams_bidi = self.streams_max
        params.initial_max_streams_uni = UNIDIRECTIONAL_STREAMS_MAX
        params.max_idle_timeout = limits.idle_ns
        params.active_connection_id_limit = 4  # A client needs a spare ID for each change of its address.
        params.original_dcid, params.original_dcid_present = initial.original_id, True
        if initial.is_validated:
            params.retry_scid, params.retry_scid_present = initial.header.dcid, True
            settings.token, settings.tokenlen = initial.header.token, initial.header.tokenlen
            settings.token_type = NGTCP2_TOKEN_TYPE_RETRY
        self.issue_id(&own_id, params.stateless_reset_token)
        params.stateless_reset_token_present = True
        self.check(ngtcp2_conn_server_new(
            &self.quic, &initial.header.scid, &own_id, &initial.path, initial.header.version, &quic_callbacks,
            &settings, &params, &self.allocator, <void *> self,
        ))
        self.start_tls()

    def __dealloc__(self):
        self.free_libraries()

    cdef void free_libraries(self) noexcept:
        if self.streams:
            for stream in self.streams.values():
                (<Stream> stream).free_decoder()
        if self.http:
            nghttp3_conn_del(self.http)
        if self.quic:
            ngtcp2_conn_del(self.quic)
        if self.tls:
            gnutls_deinit(self.tls)
        self.http, self.quic, self.tls = NULL, NULL, NULL

    cdef bint is_open(self) except -1:
        """Whether the libraries may be called. Every method that changes their state asks this first."""
        if self.is_in_library:
            raise RuntimeError("a QUIC connection was used from within one of its callbacks")
        return not self.has_ended

    cdef int start_tls(self) except -1:
        cdef gnutls_datum_t protocol = gnutls_datum_t(<unsigned char *> b"h3", 2)
        check_tls(gnutls_init(&self.tls, GNUTLS_SERVER | GNUTLS_NO_TICKETS))
        check_tls(gnutls_priority_set(self.tls, priorities))
        check_tls(ngtcp2_crypto_gnutls_configure_server_session(self.tls))
        check_tls(gnutls_alpn_set_protocols(self.tls, &protocol, 1, GNUTLS_ALPN_MANDATORY))
        gnutls_handshake_set_post_client_hello_function(self.tls, on_client_hello)
        self.reference = ngtcp2_crypto_conn_ref(get_quic, <void *> self)
        gnutls_session_set_ptr(self.tls, &self.reference)
        ngtcp2_conn_set_tls_native_handle(self.quic, self.tls)
        return 0

    cdef int start_http(self) except? -1:
        """Start HTTP/3. Both QPACK tables stay empty, so that no stream has to wait for another."""
        cdef nghttp3_settings settings
        cdef int64_t control, encoder, decoder
        nghttp3_settings_default(&settings)
        settings.max_field_section_size = self.advertised_head_bytes
        settings.qpack_encoder_max_dtable_capacity = 0
        if (
            ngtcp2_conn_open_uni_stream(self.quic, &control, NULL)
            or ngtcp2_conn_open_uni_stream(self.quic, &encoder, NULL)
            or ngtcp2_conn_open_uni_stream(self.quic, &decoder, NULL)
        ):
            return self.fail(NGHTTP3_H3_GENERAL_PROTOCOL_ERROR)
        # Both libraries declare their allocator with the same members.
        if nghttp3_conn_server_new(&self.http, &http_callbacks, &settings, <nghttp3_mem *> &self.allocator, <void *> self):
            raise MemoryError
        nghttp3_conn_set_max_client_streams_bidi(self.http, self.streams_max)
        if nghttp3_conn_bind_control_stream(self.http, control) or nghttp3_conn_bind_qpack_streams(self.http, encoder, decoder):
            raise MemoryError
        cdef uint64_t idle = ngtcp2_conn_get_remote_transport_params(self.quic).max_idle_timeout
        if idle:
            self.keep_alive = min(self.keep_alive, max(idle // 3, self.keep_alive // 10))
        self.is_established = True
        return 0

    cdef int issue_id(self, ngtcp2_cid *new_id, uint8_t *token) except -1:
        cdef bytes value, reset_token
        value, reset_token = self.owner.issue_id()
        if len(reset_token) != NGTCP2_STATELESS_RESET_TOKENLEN:
            raise ValueError("a stateless reset token must have 16 bytes")
        memcpy(token, <char *> reset_token, NGTCP2_STATELESS_RESET_TOKENLEN)
        return set_id(new_id, value)

    # Errors.

    cdef int fail(self, uint64_t code) noexcept:
        """Record an HTTP/3 error for `close`, and return the result with which a callback fails."""
        if not self.has_error:
            ngtcp2_ccerr_set_application_error(&self.error, code, NULL, 0)
            self.has_error = True
        return NGTCP2_ERR_CALLBACK_FAILURE

    cdef int from_http(self, ssize_t result) noexcept:
        """Convert a result of nghttp3 to one of ngtcp2."""
        if result >= 0 or result == NGHTTP3_ERR_STREAM_NOT_FOUND:
            return 0
        return self.fail(nghttp3_err_infer_quic_app_error_code(result))

    cdef int check(self, ssize_t result) except -1:
        """End the connection if ngtcp2 has returned an error. The libraries allow only `close` afterwards."""
        if result >= 0 and not PyErr_Occurred():
            return 0
        self.has_ended = True
        raise_pending()
        reason = "protocol_error"
        if result == NGTCP2_ERR_RETRY:
            self.is_silent, reason = True, "retry"
        elif result in (NGTCP2_ERR_DRAINING, NGTCP2_ERR_DROP_CONN):
            self.is_silent, reason = True, "client"
        elif result in (NGTCP2_ERR_IDLE_CLOSE, NGTCP2_ERR_HANDSHAKE_TIMEOUT):
            self.is_silent, reason = True, "silent"
        elif result == NGTCP2_ERR_CRYPTO:
            ngtcp2_ccerr_set_tls_alert(&self.error, ngtcp2_conn_get_tls_alert(self.quic), NULL, 0)
        elif not self.has_error:
            ngtcp2_ccerr_set_liberr(&self.error, result, NULL, 0)
        self.has_error = True
        raise ConnectionEnded(reason)

    # Packets.

    cdef uint64_t advance(self, uint64_t now) noexcept:
        """Return a time that is not before any earlier one, as ngtcp2 requires."""
        self.latest = max(self.latest, now)
        return self.latest

    def receive(self, bytes datagram not None, bytes packed_path not None, uint64_t now):
        cdef ngtcp2_path path
        set_path(&path, packed_path)
        if self.is_open() and datagram:
            self.is_in_library = True
            result = ngtcp2_conn_read_pkt(self.quic, &path, NULL, datagram, len(datagram), self.advance(now))
            self.is_in_library = False
            self.check(result)

    def write(self, uint8_t[::1] buffer not None, uint64_t now):
        if buffer.shape[0] < SEGMENTS_MAX * PACKET_BYTES_MAX:
            raise ValueError("the buffer is too small")
        if not self.is_open():
            return 0, 0, b""
        self.is_in_library = True
        try:
            return self.write_batch(&buffer[0], self.advance(now))
        finally:
            self.is_in_library = False

    cdef tuple write_batch(self, uint8_t *buffer, uint64_t now):
        cdef ngtcp2_path_storage storage
        cdef ssize_t size, used = 0, segment = 0
        cdef bytes path = b""
        if self.held_packet:
            size = len(self.held_packet)
            memcpy(buffer, <char *> self.held_packet, size)
            self.held_packet = None
            return size, size, self.held_path
        if ngtcp2_conn_get_expiry(self.quic) <= now:
            self.check(ngtcp2_conn_handle_expiry(self.quic, now))
        if now - self.black_hole_checked >= self.black_hole // 4:
            self.detect_black_hole(now)
        cdef ssize_t full = min(<ssize_t> ngtcp2_conn_get_path_max_tx_udp_payload_size(self.quic), self.packet_bytes_max)
        cdef ssize_t limit = min(<ssize_t> ngtcp2_conn_get_send_quantum(self.quic), SEGMENTS_MAX * full)
        cdef ngtcp2_path first
        ngtcp2_path_storage_zero(&storage)
        while size := self.write_packet(&storage.path, &buffer[used], now):
            if not used:
                path, segment = pack_path(&storage.path), size
                set_path(&first, path)
            elif size > segment or not ngtcp2_path_eq(&first, &storage.path):
                self.held_packet, self.held_path = (&buffer[used])[:size], pack_path(&storage.path)
                break
            used += size
            if size != full or used + full > limit:
                break
        ngtcp2_conn_update_pkt_tx_time(self.quic, now)
        return used, segment, path

    cdef int detect_black_hole(self, uint64_t now) except -1:
        """
        Use the smallest packets from now on if a response is stuck, because the path MTU may have shrunk.

        ngtcp2 only ever raises the size, so it would resend packets that cannot arrive (RFC 8899 4.3).
        """
        cdef Stream stream
        self.black_hole_checked = now
        for stream in self.streams.values():
            if self.is_unacknowledged(stream):
                self.packet_bytes_max = PACKET_BYTES_MIN
        return 0

    cdef bint is_unacknowledged(self, Stream stream) noexcept:
        """Whether a response has waited for an acknowledgement for longer than ordinary loss explains."""
        cdef uint64_t patience = max(self.black_hole, BLACK_HOLE_PROBES * ngtcp2_conn_get_pto(self.quic))
        return stream.in_flight and not stream.is_over and self.latest - stream.waiting_since >= patience

    cdef ssize_t write_packet(self, ngtcp2_path *path, uint8_t *target, uint64_t now) except -1:
        cdef nghttp3_vec[VECTORS_MAX] vectors
        cdef ssize_t count, size, taken
        cdef int64_t stream_id
        cdef int ends
        cdef Stream stream
        while True:
            stream_id, ends, count = -1, 0, 0
            if self.unsent_end >= 0:  # nghttp3 may not offer it again once the body is acknowledged.
                stream_id, ends, self.unsent_end = self.unsent_end, 1, -1
            elif self.is_established and ngtcp2_conn_get_max_data_left(self.quic):
                count = nghttp3_conn_writev_stream(self.http, &stream_id, &ends, vectors, VECTORS_MAX)
                self.check(self.fail(nghttp3_err_infer_quic_app_error_code(count)) if count < 0 else 0)
            size = ngtcp2_conn_writev_stream(
                self.quic, path, NULL, target, self.packet_bytes_max, &taken,
                NGTCP2_WRITE_STREAM_FLAG_MORE | (NGTCP2_WRITE_STREAM_FLAG_FIN if ends else 0),
                stream_id, <ngtcp2_vec *> vectors, count, now,
            )
            if size == NGTCP2_ERR_STREAM_DATA_BLOCKED:
                nghttp3_conn_block_stream(self.http, stream_id)
            elif size in (NGTCP2_ERR_STREAM_SHUT_WR, NGTCP2_ERR_STREAM_NOT_FOUND):  # The client sent STOP_SENDING.
                nghttp3_conn_shutdown_stream_write(self.http, stream_id)
                self.end_stream(stream_id, NGHTTP3_H3_REQUEST_CANCELLED)
            else:
                self.check(0 if size == NGTCP2_ERR_WRITE_MORE else size)
                if taken >= 0 and stream_id >= 0:
                    self.check(self.from_http(nghttp3_conn_add_write_offset(self.http, stream_id, taken)))
                    if (stream := self.streams.get(stream_id)) is not None:
                        stream.waiting_since = stream.waiting_since if stream.in_flight else now
                        stream.in_flight += taken
                elif ends and not count:
                    self.unsent_end = stream_id
                if size >= 0:
                    return size

    def close(self, uint32_t code, uint64_t now):
        cdef uint8_t[PACKET_BYTES_MAX] packet
        cdef ssize_t size = 0
        self.is_open()
        self.has_ended, self.last_path = True, self.path
        self.fail(code)
        now = self.advance(now)
        if not self.is_silent:
            size = ngtcp2_conn_write_connection_close(self.quic, NULL, NULL, packet, sizeof(packet), &self.error, now)
        self.is_silent, self.owner, self.held_packet = True, None, None
        self.free_libraries()  # The memory budget assumes this, and they point into the streams.
        self.streams.clear()
        self.changed.clear()
        self.held_bytes = self.incomplete_heads = 0
        return packet[:max(size, 0)]

    @property
    def expiry(self):
        if self.has_ended:
            return UINT64_MAX
        return 0 if self.held_packet else ngtcp2_conn_get_expiry(self.quic)

    @property
    def path(self):
        return pack_path(ngtcp2_conn_get_path(self.quic)) if self.quic else self.last_path

    @property
    def round_trip_ns(self):
        cdef ngtcp2_conn_info info
        if self.has_ended:
            return 0
        ngtcp2_conn_get_conn_info(self.quic, &info)
        return info.smoothed_rtt

    # Reading streams. These methods return 0, or the result of `fail`.

    cdef int read_unidirectional(self, int64_t stream_id, const uint8_t *data, size_t size, bint ends) except? -1:
        """Pass a stream to nghttp3. After SETTINGS, no frame means anything without push and priorities."""
        cdef UnidirectionalStream stream = self.unidirectional.setdefault(stream_id, UnidirectionalStream())
        cdef size_t count, at = 0
        while at < size and not stream.has_type:
            stream.has_type, stream.type = stream.read_integer(data[at]), stream.integer
            at += 1
        if stream.type != CONTROL_STREAM:
            at = size
        while at < size and not stream.has_settings:
            stream.has_settings = stream.read_header(data[at])
            at += 1
        if stream.kind == SETTINGS and not stream.has_kind:
            count = min(stream.left, size - at)
            stream.left -= count
            at += count
        self.ignored += at * (INSTRUCTION_BYTE_COST if stream.type <= DECODER_STREAM else 1)
        if result := self.from_http(nghttp3_conn_read_stream(self.http, stream_id, data, at, ends)):
            return result
        while at < size:
            if stream.left:
                count = min(stream.left, size - at)
                stream.left -= count
                self.ignored += count
                at += count
                continue
            if stream.read_header(data[at]):
                if stream.kind <= CONTINUATION and stream.kind != GOAWAY:
                    return self.fail(NGHTTP3_H3_FRAME_UNEXPECTED)
                self.ignored += FRAME_COST
            at += 1
        return 0

    cdef int read_request(self, Stream stream, const uint8_t *data, size_t size, size_t *body_bytes) except? -1:
        """Read the frames of a request, and add the size of its body to `body_bytes`."""
        cdef size_t count, at = 0
        cdef int result = 0
        while at < size and not result and not stream.is_over:
            if not stream.left:
                if stream.read_header(data[at]):
                    result = self.begin_frame(stream)
                at += 1
                continue
            count = min(stream.left, size - at)
            stream.left -= count
            if stream.kind == DATA:
                stream.data = stream.data or []
                stream.data.append((data + at)[:count])
                body_bytes[0] += count
                self.touch(stream.id)
            elif stream.kind == HEADERS:
                result = self.read_fields(stream, data + at, count)
                if not result and not stream.left:
                    result = self.end_section(stream)
            else:
                self.ignored += count
            at += count
        return result

    cdef int begin_frame(self, Stream stream) except? -1:
        """Check that the frame may come next (RFC 9114 4.1), and prepare for its payload."""
        if stream.kind > CONTINUATION and stream.kind != MAX_PUSH_ID:
            self.ignored += FRAME_COST
        elif stream.kind > HEADERS or stream.body_ended or (stream.kind == DATA and not stream.has_head):
            return self.fail(NGHTTP3_H3_FRAME_UNEXPECTED)
        elif stream.kind == DATA:
            self.ignored += 0 if stream.left else FRAME_COST
        elif not stream.left:
            return self.end_section(stream)
        elif stream.left > self.block_bytes_max:
            return self.fail(NGHTTP3_H3_EXCESSIVE_LOAD)
        elif (
            nghttp3_qpack_decoder_new(&stream.decoder, 0, 0, <nghttp3_mem *> &self.allocator)
            or nghttp3_qpack_stream_context_new(&stream.section, stream.id, <nghttp3_mem *> &self.allocator)
        ):
            raise MemoryError
        return 0

    cdef int read_fields(self, Stream stream, const uint8_t *data, size_t size) except? -1:
        """Decode part of a section. Without a dynamic table, the rest of one that is too large can be skipped."""
        cdef nghttp3_qpack_nv field
        cdef uint8_t flags = 0
        cdef ssize_t count
        while stream.fields is not None:
            count = nghttp3_qpack_decoder_read_request(stream.decoder, stream.section, &field, &flags, data, size, not stream.left)
            if count == NGHTTP3_ERR_QPACK_HEADER_TOO_LARGE:
                self.drop_fields(stream)
            elif count < 0 or flags & NGHTTP3_QPACK_DECODE_FLAG_BLOCKED:
                return self.fail(NGHTTP3_QPACK_DECOMPRESSION_FAILED)
            elif not flags & NGHTTP3_QPACK_DECODE_FLAG_EMIT:
                break
            else:
                data, size = data + count, size - count
                try:
                    self.add_field(stream, nghttp3_rcbuf_get_buf(field.name), nghttp3_rcbuf_get_buf(field.value))
                finally:
                    nghttp3_rcbuf_decref(field.name)
                    nghttp3_rcbuf_decref(field.value)
        return 0

    cdef int add_field(self, Stream stream, nghttp3_vec name, nghttp3_vec value) except -1:
        cdef size_t size = name.len + value.len + FIELD_BYTES
        if stream.field_bytes + size > self.head_bytes_max or stream.field_count >= self.fields_max:
            return self.drop_fields(stream)
        stream.fields.append((name.base[:name.len], value.base[:value.len]))
        stream.field_bytes += size
        stream.field_count += 1
        self.held_bytes += size + 2 * OBJECT_BYTES
        return 0

    cdef int drop_fields(self, Stream stream) except -1:
        self.take_fields(stream)
        stream.fields = None
        return 0

    cdef int end_section(self, Stream stream) except? -1:
        cdef nghttp3_pri round_robin = nghttp3_pri(NGHTTP3_DEFAULT_URGENCY, 1)
        stream.free_decoder()
        if stream.has_head:
            stream.body_ended = True
            return 0
        # An empty read makes nghttp3 create the stream for the response, or reject it after the final GOAWAY.
        if result := self.from_http(nghttp3_conn_read_stream(self.http, stream.id, NULL, 0, 0)):
            return result
        if self.touch(stream.id) is None:
            return 0
        stream.head, stream.has_head = self.take_fields(stream), True
        self.incomplete_heads -= 1
        return self.from_http(nghttp3_conn_set_server_stream_priority(self.http, stream.id, &round_robin))

    cdef int end_request(self, Stream stream) except? -1:
        if self.touch(stream.id) is None:
            return 0
        if stream.left or stream.missing or stream.has_kind:
            return self.fail(NGHTTP3_H3_FRAME_ERROR)
        stream.request_ended = stream.has_head
        return 0 if stream.has_head else self.abort_stream(stream.id, NGHTTP3_H3_REQUEST_INCOMPLETE)

    # Requests.

    cdef Stream open_stream(self, int64_t stream_id):
        """Return a request stream, which is created if this is the first sign of it."""
        cdef Stream stream = self.streams.get(stream_id)
        if stream is None:
            stream = self.streams[stream_id] = Stream.__new__(Stream)
            stream.id, stream.fields, stream.opened = stream_id, [], self.latest
            self.incomplete_heads += 1
            ngtcp2_conn_set_keep_alive_timeout(self.quic, self.keep_alive)
        return stream

    def expire_heads(self, uint64_t timeout, uint64_t now):
        cdef Stream stream
        cdef uint64_t wait = timeout
        now = self.advance(now)
        for stream in list(self.streams.values()) if self.is_open() else ():
            if stream.has_head or stream.is_over:
                continue
            if now - stream.opened >= timeout:
                self.abort_stream(stream.id, NGHTTP3_H3_REQUEST_REJECTED)
            else:
                wait = min(wait, timeout - (now - stream.opened))
        return wait

    cdef Stream touch(self, int64_t stream_id):
        """Return a stream that is not over, and queue it for `dispatch`. Return None for other streams."""
        cdef Stream stream = self.streams.get(stream_id)
        if stream is None or stream.is_over:
            return None
        if not stream.is_changed:
            stream.is_changed = True
            self.changed.append(stream)
        return stream

    cdef int end_stream(self, int64_t stream_id, uint64_t code) except -1:
        """Make the end of a stream its last report. The pieces that ngtcp2 may still read are kept."""
        cdef Stream stream = self.touch(stream_id)
        if stream is not None:
            stream.is_over, stream.error_code = True, code
            if not stream.has_head:
                self.incomplete_heads -= 1
                self.ignored += FRAME_COST
            stream.free_decoder()
            self.take_fields(stream)
            if stream.unsent_offset:
                stream.unsent.popleft()
            while stream.unsent:
                self.held_bytes -= len(stream.unsent.pop()) + OBJECT_BYTES
        return 0

    cdef list take_fields(self, Stream stream):
        fields, stream.fields = stream.fields, []
        if fields is not None and self.quic:
            self.held_bytes -= stream.field_bytes + 2 * OBJECT_BYTES * stream.field_count
        stream.field_bytes = stream.field_count = 0
        return fields

    def dispatch(self, handler):
        cdef Stream stream
        self.is_open()
        frames, self.ignored = self.ignored // FRAME_COST, self.ignored % FRAME_COST
        if not self.changed:
            return frames
        changed, self.changed = self.changed, []
        for stream in changed:
            if not self.quic:  # The handler has closed the connection.
                break
            stream.is_changed = False
            head, data, stream.head, stream.data = stream.head, stream.data, None, None
            if stream.has_head and not stream.head_reported:
                stream.head_reported = True
                stream.end_reported = stream.request_ended and data is None and stream.fields == []
                handler.on_request(stream.id, head, stream.end_reported)
            ends = stream.request_ended and not stream.end_reported and not stream.is_over
            if data is not None or ends:
                stream.end_reported = stream.request_ended
                trailers = self.take_fields(stream) if ends else []
                handler.on_body(stream.id, b"".join(data or ()), trailers, ends)
            if stream.pulled or stream.acked:
                pulled, acked, stream.pulled, stream.acked = stream.pulled, stream.acked, 0, 0
                handler.on_progress(stream.id, pulled, acked)
            if stream.is_over and not stream.is_changed:
                handler.on_stream_end(stream.id, stream.error_code)
        return frames

    # Responses. These methods ignore a stream that is over, because the caller may not know that yet.

    cdef Stream writable(self, int64_t stream_id):
        cdef Stream stream = self.streams.get(stream_id)
        return None if not self.is_open() or stream is None or stream.is_over or stream.response_ended else stream

    def send_headers(self, int64_t stream_id, list fields not None, bint is_interim, bint ends):
        cdef Stream stream = self.writable(stream_id)
        cdef bytes name, value
        cdef size_t index, count = len(fields)
        if stream is None:
            return
        cdef nghttp3_nv *lines = <nghttp3_nv *> calloc(count + 1, sizeof(nghttp3_nv))
        if not lines:
            raise MemoryError
        try:
            for index in range(count):
                name, value = <tuple?> fields[index]  # The tuple keeps both alive until nghttp3 has copied them.
                lines[index] = nghttp3_nv(name, value, len(name), len(value), 0)
            if stream.has_response:
                stream.has_trailers = stream.response_ended = True
                result = nghttp3_conn_submit_trailers(self.http, stream_id, lines, count)
                result = result or nghttp3_conn_resume_stream(self.http, stream_id)
            elif is_interim:
                result = nghttp3_conn_submit_info(self.http, stream_id, lines, count)
            else:
                stream.has_response, stream.response_ended = True, ends
                result = nghttp3_conn_submit_response(self.http, stream_id, lines, count, NULL if ends else &body_reader)
        finally:
            free(lines)
        if result:
            self.abort_stream(stream_id, nghttp3_err_infer_quic_app_error_code(result))

    def send_data(self, int64_t stream_id, bytes data not None, bint ends):
        cdef Stream stream = self.writable(stream_id)
        if stream is None or not stream.has_response:
            return
        if data:
            if stream.unsent is None:
                stream.unsent, stream.unacked = deque(), deque()
            stream.unsent.append(data)
            self.held_bytes += len(data) + OBJECT_BYTES
        stream.response_ended = ends
        if nghttp3_conn_resume_stream(self.http, stream_id):
            raise MemoryError

    cdef int abort_stream(self, int64_t stream_id, uint64_t code) except -1:
        """Reset both directions. ngtcp2 then delivers no more of the request."""
        self.end_stream(stream_id, code)
        nghttp3_conn_shutdown_stream_write(self.http, stream_id)
        if ngtcp2_conn_shutdown_stream(self.quic, 0, stream_id, code):
            raise MemoryError
        return 0

    def reset_stream(self, int64_t stream_id, uint32_t code):
        if self.is_open() and stream_id in self.streams:
            self.abort_stream(stream_id, code)

    def stop_reading(self, int64_t stream_id, uint32_t code):
        if self.is_open() and stream_id in self.streams and ngtcp2_conn_shutdown_stream_read(self.quic, 0, stream_id, code):
            raise MemoryError

    def send_window(self, int64_t stream_id):
        if not self.is_open():
            return 0
        return min(ngtcp2_conn_get_max_data_left(self.quic), ngtcp2_conn_get_max_stream_data_left(self.quic, stream_id))

    def is_blocked(self, int64_t stream_id, uint64_t size):
        cdef Stream stream = self.streams.get(stream_id)
        if not self.is_open() or stream is None:
            return False
        return ngtcp2_conn_get_max_stream_data_left(self.quic, stream_id) < size or self.is_unacknowledged(stream)

    def extend_stream_window(self, int64_t stream_id, uint64_t size):
        if self.is_open() and stream_id in self.streams and ngtcp2_conn_extend_max_stream_offset(self.quic, stream_id, size):
            raise MemoryError

    def extend_connection_window(self, uint64_t size):
        if self.is_open():
            ngtcp2_conn_extend_max_offset(self.quic, size)

    def send_goaway(self, bint is_final):
        if self.is_open() and self.is_established and self.goaways < 1 + is_final:
            self.goaways = 1 + is_final
            if nghttp3_conn_shutdown(self.http) if is_final else nghttp3_conn_submit_shutdown_notice(self.http):
                raise MemoryError


# An allocator that adds up a connection's memory in `total`.

cdef void *counted(void *block, void *total) noexcept:
    (<ssize_t *> total)[0] += malloc_usable_size(block)
    return block


cdef void *count_malloc(size_t size, void *total) noexcept:
    return counted(malloc(size), total)


cdef void *count_calloc(size_t count, size_t size, void *total) noexcept:
    return counted(calloc(count, size), total)


cdef void count_free(void *block, void *total) noexcept:
    (<ssize_t *> total)[0] -= malloc_usable_size(block)
    free(block)


cdef void *count_realloc(void *block, size_t size, void *total) noexcept:
    cdef size_t before = malloc_usable_size(block)
    cdef void *moved = realloc(block, size)
    if moved or not size:
        (<ssize_t *> total)[0] -= before
    return counted(moved, total)


# Callbacks of GnuTLS and ngtcp2.

cdef ngtcp2_conn *get_quic(ngtcp2_crypto_conn_ref *reference) noexcept:
    return (<Connection> reference.user_data).quic


cdef int on_client_hello(gnutls_session_t session) noexcept:
    cdef Connection self = <Connection> (<ngtcp2_crypto_conn_ref *> gnutls_session_get_ptr(session)).user_data
    cdef char[256] name
    cdef size_t size = sizeof(name)
    cdef unsigned kind
    cdef gnutls_datum_t protocol
    if gnutls_alpn_get_selected_protocol(session, &protocol):  # The client sent no ALPN (RFC 9001 8.1).
        return GNUTLS_E_NO_APPLICATION_PROTOCOL
    if self.credentials is not None:  # This is the second ClientHello, and the session uses them already.
        return 0
    if gnutls_server_name_get(session, name, &size, &kind, 0):
        size = 0
    # After an exception, this function returns 0 without credentials, so the handshake fails.
    self.credentials = self.owner.credentials_for(name[:size].decode("latin-1"))
    if self.credentials is None:
        return GNUTLS_E_UNRECOGNIZED_NAME
    return gnutls_credentials_set(session, GNUTLS_CRD_CERTIFICATE, self.credentials.handle)


cdef int on_tls_data(
    ngtcp2_conn *quic, ngtcp2_encryption_level level, uint64_t offset, const uint8_t *data, size_t size, void *owner
) noexcept:
    """Limit what GnuTLS buffers. A client has no TLS message to send after the handshake (RFC 9001 4.4, 6)."""
    cdef Connection self = <Connection> owner
    if self.is_established or level == NGTCP2_ENCRYPTION_LEVEL_1RTT:
        ngtcp2_conn_set_tls_alert(quic, GNUTLS_A_UNEXPECTED_MESSAGE)
        return NGTCP2_ERR_CRYPTO
    if offset + size > TLS_BYTES_MAX:
        ngtcp2_ccerr_set_liberr(&self.error, NGTCP2_ERR_CRYPTO_BUFFER_EXCEEDED, NULL, 0)
        self.has_error = True
        return NGTCP2_ERR_CALLBACK_FAILURE
    return ngtcp2_crypto_recv_crypto_data_cb(quic, level, offset, data, size, owner)


cdef void fill_random(uint8_t *target, size_t size, const ngtcp2_rand_ctx *context) noexcept:
    if gnutls_rnd(GNUTLS_RND_RANDOM, target, size):
        abort()  # ngtcp2 has no way to learn of the failure.


cdef int on_new_id(ngtcp2_conn *quic, ngtcp2_cid *new_id, uint8_t *token, size_t size, void *owner) except? -1:
    (<Connection> owner).issue_id(new_id, token)
    return 0 if new_id.datalen == size else NGTCP2_ERR_CALLBACK_FAILURE


cdef int on_retired_id(ngtcp2_conn *quic, const ngtcp2_cid *old_id, void *owner) except? -1:
    (<Connection> owner).owner.retire_id(old_id.data[:old_id.datalen])
    return 0


cdef int on_handshake(ngtcp2_conn *quic, void *owner) except? -1:
    return (<Connection> owner).start_http()


cdef int on_stream_open(ngtcp2_conn *quic, int64_t stream_id, void *owner) except? -1:
    """Start the header timeout, even if the first byte of the stream never arrives."""
    cdef Connection self = <Connection> owner
    if not self.is_established:
        return self.fail(NGHTTP3_H3_GENERAL_PROTOCOL_ERROR)
    if stream_id % 4 == 0:
        self.open_stream(stream_id)
    return 0


cdef int on_stream_data(
    ngtcp2_conn *quic, uint32_t flags, int64_t stream_id, uint64_t offset, const uint8_t *data, size_t size,
    void *owner, void *unused,
) except? -1:
    cdef Connection self = <Connection> owner
    if not self.is_established:
        return self.fail(NGHTTP3_H3_GENERAL_PROTOCOL_ERROR)
    cdef bint ends = flags & NGTCP2_STREAM_DATA_FLAG_FIN
    cdef size_t body_bytes = 0
    cdef int result
    cdef Stream stream = None if stream_id % 4 else self.open_stream(stream_id)
    if stream is None:
        result = self.read_unidirectional(stream_id, data, size, ends)
    elif stream.is_over:
        ngtcp2_conn_extend_max_offset(quic, size)
        return 0
    else:
        result = self.read_request(stream, data, size, &body_bytes) or (self.end_request(stream) if ends else 0)
    # Only the bytes of request bodies wait for the owner to extend the windows.
    ngtcp2_conn_extend_max_offset(quic, size - body_bytes)
    return result or ngtcp2_conn_extend_max_stream_offset(quic, stream_id, size - body_bytes)


cdef int on_acknowledged(ngtcp2_conn *quic, int64_t stream_id, uint64_t offset, uint64_t size, void *owner, void *unused) except? -1:
    cdef Connection self = <Connection> owner
    cdef Stream stream = self.streams.get(stream_id)
    if stream is not None:
        stream.in_flight -= size
        stream.waiting_since = self.latest
    return self.from_http(nghttp3_conn_add_ack_offset(self.http, stream_id, size)) if self.http else 0


cdef int on_stream_reset(ngtcp2_conn *quic, int64_t stream_id, uint64_t size, uint64_t code, void *owner, void *unused) except? -1:
    cdef Connection self = <Connection> owner
    cdef Stream stream = self.streams.get(stream_id)
    # A client may abandon its upload and still read a response that is complete (RFC 9114 4.1).
    if self.is_established and stream_id % 4 == 0 and (stream is None or not stream.response_ended):
        self.ignored += FRAME_COST if stream is None else 0
        self.abort_stream(stream_id, NGHTTP3_H3_REQUEST_CANCELLED)
    return 0


cdef int on_stream_close(ngtcp2_conn *quic, uint32_t flags, int64_t stream_id, uint64_t code, void *owner, void *unused) except? -1:
    cdef Connection self = <Connection> owner
    if not flags & NGTCP2_STREAM_CLOSE_FLAG_APP_ERROR_CODE_SET:
        code = NGHTTP3_H3_NO_ERROR
    if stream_id % 4 == 0:
        ngtcp2_conn_extend_max_streams_bidi(quic, 1)
    cdef int result = self.from_http(nghttp3_conn_close_stream(self.http, stream_id, code)) if self.http else 0
    self.end_stream(stream_id, code)
    cdef Stream stream = self.streams.pop(stream_id, None)
    while stream is not None and stream.unacked:
        self.held_bytes -= len(stream.unacked.pop()) + OBJECT_BYTES
    if not self.streams:
        ngtcp2_conn_set_keep_alive_timeout(quic, UINT64_MAX)
    return result


cdef int on_more_streams(ngtcp2_conn *quic, uint64_t count, void *owner) except? -1:
    cdef Connection self = <Connection> owner
    self.streams_max = count
    if self.http:
        nghttp3_conn_set_max_client_streams_bidi(self.http, count)
    return 0


cdef int on_more_window(ngtcp2_conn *quic, int64_t stream_id, uint64_t offset, void *owner, void *unused) except? -1:
    cdef Connection self = <Connection> owner
    return self.from_http(nghttp3_conn_unblock_stream(self.http, stream_id)) if self.http else 0


# Callbacks of nghttp3.

cdef ssize_t read_body(
    nghttp3_conn *http, int64_t stream_id, nghttp3_vec *vectors, size_t capacity, uint32_t *flags, void *owner,
    void *unused,
) except? -1:
    cdef Stream stream = (<Connection> owner).touch(stream_id)
    cdef size_t size, count = 0, room = PULL_BYTES_MAX
    cdef bytes piece
    if stream is None:
        return NGHTTP3_ERR_WOULDBLOCK
    while stream.unsent and room and count < capacity:
        piece = stream.unsent[0]
        if not stream.unsent_offset:
            stream.unacked.append(piece)
        size = min(<size_t> len(piece) - stream.unsent_offset, room)
        vectors[count] = nghttp3_vec(<uint8_t *> piece + stream.unsent_offset, size)
        count += 1
        room -= size
        stream.pulled += size
        stream.unsent_offset += size
        if stream.unsent_offset == <size_t> len(piece):
            stream.unsent.popleft()
            stream.unsent_offset = 0
    if stream.response_ended and not stream.unsent:
        flags[0] |= NGHTTP3_DATA_FLAG_EOF | (NGHTTP3_DATA_FLAG_NO_END_STREAM if stream.has_trailers else 0)
    elif not count:
        return NGHTTP3_ERR_WOULDBLOCK
    return count


cdef int on_body_acknowledged(nghttp3_conn *http, int64_t stream_id, uint64_t size, void *owner, void *unused) except? -1:
    cdef Connection self = <Connection> owner
    cdef Stream stream = self.touch(stream_id)
    if stream is not None:
        stream.acked += size
        stream.unacked_offset += size
        while stream.unacked and stream.unacked_offset >= <size_t> len(stream.unacked[0]):
            size = len(stream.unacked.popleft())
            stream.unacked_offset -= size
            self.held_bytes -= size + OBJECT_BYTES
    return 0


cdef int on_stop_wanted(nghttp3_conn *http, int64_t stream_id, uint64_t code, void *owner, void *unused) except? -1:
    return ngtcp2_conn_shutdown_stream_read((<Connection> owner).quic, 0, stream_id, code)


cdef int on_reset_wanted(nghttp3_conn *http, int64_t stream_id, uint64_t code, void *owner, void *unused) except? -1:
    return (<Connection> owner).abort_stream(stream_id, code)


check_tls(gnutls_priority_init(
    &priorities,
    b"%DISABLE_TLS13_COMPAT_MODE:NORMAL:-VERS-ALL:+VERS-TLS1.3"
    b":-CIPHER-ALL:+AES-128-GCM:+AES-256-GCM:+CHACHA20-POLY1305"
    b":-GROUP-ALL:+GROUP-X25519:+GROUP-SECP256R1:+GROUP-SECP384R1",
    NULL,
))
set_crypto_callbacks(&quic_callbacks)
quic_callbacks.recv_crypto_data = on_tls_data
quic_callbacks.handshake_completed = on_handshake
quic_callbacks.stream_open = on_stream_open
quic_callbacks.recv_stream_data = on_stream_data
quic_callbacks.acked_stream_data_offset = on_acknowledged
quic_callbacks.stream_close = on_stream_close
quic_callbacks.stream_reset = on_stream_reset
quic_callbacks.extend_max_remote_streams_bidi = on_more_streams
quic_callbacks.extend_max_stream_data = on_more_window
quic_callbacks.get_new_connection_id = on_new_id
quic_callbacks.remove_connection_id = on_retired_id
quic_callbacks.rand = fill_random
http_callbacks.acked_stream_data = on_body_acknowledged
http_callbacks.stop_sending = on_stop_wanted
http_callbacks.reset_stream = on_reset_wanted
body_reader.read_data = read_body
