//! The types, constants and callbacks that the module uses of Envoy's ABI. `shared/proxy/tests/it/module.rs` compares them with Envoy.

use std::{
    ffi::{CStr, c_void},
    ptr,
};

pub(crate) const ABI_VERSION: &CStr = c"v0.2.0";

/// An object of Envoy.
pub(crate) type Envoy = *mut c_void;

/// Bytes that one side lends to the other.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Buffer {
    start: *const u8,
    length: usize,
}

impl Buffer {
    pub(crate) const EMPTY: Self = Self {
        start: ptr::null(),
        length: 0,
    };

    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self {
            start: bytes.as_ptr(),
            length: bytes.len(),
        }
    }

    /// # Safety
    /// The lender must keep the bytes for `'a`.
    pub(crate) unsafe fn bytes<'a>(self) -> &'a [u8] {
        if self.start.is_null() {
            return &[];
        }
        // SAFETY: the caller's.
        unsafe { std::slice::from_raw_parts(self.start, self.length) }
    }

    /// Copies what a callback lends through its argument, if it returns true.
    ///
    /// # Safety
    /// The callback must lend bytes that stay until the next call into Envoy.
    pub(crate) unsafe fn copy_from(callback: impl FnOnce(*mut Self) -> bool) -> Option<Vec<u8>> {
        let mut lent = Self::EMPTY;
        // SAFETY: the caller's.
        callback(&raw mut lent).then(|| unsafe { lent.bytes() }.to_vec())
    }
}

#[repr(C)]
pub(crate) struct IoResult {
    pub(crate) action: u32,
    pub(crate) bytes: u64,
    pub(crate) has_ended: bool,
}

/// The times of a stream, and whether each has been taken.
#[repr(C)]
#[derive(Default)]
pub(crate) struct Timing {
    times: [i64; 19],
    pub(crate) is_taken: [bool; 19],
}

/// The positions of `first_downstream_tx_byte_sent_ns` and `last_downstream_tx_byte_sent_ns` in [`Timing`].
pub(crate) const FIRST_BYTE_SENT: usize = 14;
pub(crate) const LAST_BYTE_SENT: usize = 15;

/// Declares values of Envoy's enumerations, each with its name there.
macro_rules! values {
    ($($name:ident = $value:literal $_in_envoy:ident;)*) => {$(pub(crate) const $name: u32 = $value;)*};
}

values! {
    PROTOCOL = 10 attribute_id_RequestProtocol;
    LOCAL_ADDRESS = 26 attribute_id_DestinationAddress;
    CONNECTION_ID = 28 attribute_id_ConnectionId;
    UPSTREAM_ADDRESS = 41 attribute_id_UpstreamAddress;
    UPSTREAM_TLS_VERSION = 43 attribute_id_UpstreamTlsVersion;
    UPSTREAM_URI = 49 attribute_id_UpstreamUriSanPeerCertificate;
    UPSTREAM_LOCAL_ADDRESS = 51 attribute_id_UpstreamLocalAddress;
    REQUEST_HEADERS = 0 http_header_type_RequestHeader;
    RESPONSE_HEADERS = 2 http_header_type_ResponseHeader;
    REQUEST_PIECE = 0 http_body_type_ReceivedRequestBody;
    RESPONSE_PIECE = 2 http_body_type_ReceivedResponseBody;
    LOCAL_RESET = 0 http_filter_stream_reset_reason_LocalReset;
    CONTINUE = 0 on_http_filter_response_body_status_Continue;
    STOP = 1 on_http_filter_response_headers_status_StopIteration;
    STOP_BODY = 3 on_http_filter_response_body_status_StopIterationNoBuffer;
    OPEN = 0 network_connection_state_Open;
    REMOTE_CLOSE = 0 network_connection_event_RemoteClose;
    LOCAL_CLOSE = 1 network_connection_event_LocalClose;
    CONNECTED = 2 network_connection_event_Connected;
    ABORT_WITH_RESET = 4 network_connection_close_type_AbortReset;
    KEEP_OPEN = 0 transport_socket_post_io_action_KeepOpen;
    RESET = 2 transport_socket_post_io_action_Reset;
    SUCCESS = 0 transport_socket_io_status_Success;
    AGAIN = 1 transport_socket_io_status_Again;
}

/// Declares functions that Envoy exports.
macro_rules! callbacks {
    ($(fn $name:ident($($type:ty),*) $(-> $result:ty)?;)*) => {
        // SAFETY: the signatures are those of the ABI, and a released callback never changes.
        unsafe extern "C" {$(
            #[link_name = concat!("envoy_dynamic_module_callback_", stringify!($name))]
            pub(crate) fn $name($(_: $type),*) $(-> $result)?;
        )*}
    };
}

callbacks! {
    fn get_most_specific_route_config(Envoy) -> *const c_void;
    fn http_get_header(Envoy, u32, Buffer, *mut Buffer, usize, *mut usize) -> bool;
    fn http_get_body_size(Envoy, u32) -> usize;
    fn http_get_timing_info(Envoy, *mut Timing);
    fn http_get_upstream_connection_id(Envoy) -> u64;
    fn http_filter_get_attribute_int(Envoy, u32, *mut u64) -> bool;
    fn http_filter_get_attribute_string(Envoy, u32, *mut Buffer) -> bool;
    fn http_filter_reset_stream(Envoy, u32, Buffer);
    fn network_filter_close(Envoy, u32);
    fn network_filter_disable_close(Envoy, bool);
    fn network_filter_get_attribute_string(Envoy, u32, *mut Buffer) -> bool;
    fn network_filter_get_connection_id(Envoy) -> u64;
    fn network_filter_get_connection_state(Envoy) -> u32;
    fn network_filter_get_direct_remote_address(Envoy, *mut Buffer, *mut u32) -> bool;
    fn network_filter_get_requested_server_name(Envoy, *mut Buffer) -> bool;
    fn network_filter_get_ssl_subject(Envoy, *mut Buffer) -> bool;
    fn network_filter_get_ssl_uri_sans(Envoy, *mut Buffer) -> bool;
    fn network_filter_get_ssl_uri_sans_size(Envoy) -> usize;
    fn network_filter_is_ssl(Envoy) -> bool;
    fn network_filter_scheduler_commit(Envoy, u64);
    fn network_filter_scheduler_delete(Envoy);
    fn network_filter_scheduler_new(Envoy) -> Envoy;
    fn transport_socket_get_connection_id(Envoy, *mut u64) -> bool;
    fn transport_socket_get_fd(Envoy) -> i32;
    fn transport_socket_io_read_to_read_buffer(Envoy, usize, *mut usize) -> u32;
    fn transport_socket_io_shutdown_write(Envoy);
    fn transport_socket_raise_event(Envoy, u32);
    fn transport_socket_read_buffer_add(Envoy, *const u8, usize);
    fn transport_socket_set_is_readable(Envoy);
    fn transport_socket_should_drain_read_buffer(Envoy) -> bool;
    fn transport_socket_write_buffer_drain(Envoy, usize);
    fn transport_socket_write_buffer_get_slices(Envoy, *mut Buffer, *mut usize);
}
