//! The hooks of the HTTP filter.

use std::{
    cell::Cell,
    ptr::{self, NonNull},
    rc::Rc,
};

use ursa_module::{
    call::{Call, EnvoyCall, Message, Verdict},
    ports::Admission,
};

use crate::{contain, declarations::*, give, take_back};

/// Envoy's filter, until its stream is complete.
struct Stream(Cell<Option<Envoy>>);

impl Stream {
    fn attribute(&self, id: u32) -> Vec<u8> {
        // SAFETY: the filter is alive, and lends a text of its stream.
        let read = |envoy| unsafe { Buffer::copy_from(|value| http_filter_get_attribute_string(envoy, id, value)) };
        self.0.get().and_then(read).unwrap_or_default()
    }

    fn find_header(&self, of: Message, name: &str, value: &mut Buffer) -> bool {
        let headers = if of == Message::Request {
            REQUEST_HEADERS
        } else {
            RESPONSE_HEADERS
        };
        // SAFETY: the filter is alive, and the last argument may be null.
        let find = |envoy| unsafe { http_get_header(envoy, headers, Buffer::of(name.as_bytes()), value, 0, ptr::null_mut()) };
        self.0.get().is_some_and(find)
    }
}

impl EnvoyCall for Stream {
    fn header(&self, of: Message, name: &str) -> Option<Vec<u8>> {
        let mut value = Buffer::EMPTY;
        // SAFETY: Envoy lends the value until the headers change.
        self.find_header(of, name, &mut value).then(|| unsafe { value.bytes() }.to_vec())
    }

    fn has_header(&self, of: Message, name: &str) -> bool {
        self.find_header(of, name, &mut { Buffer::EMPTY })
    }

    fn piece_size(&self, of: Message) -> usize {
        let piece = if of == Message::Request { REQUEST_PIECE } else { RESPONSE_PIECE };
        // SAFETY: the filter is alive.
        self.0.get().map_or(0, |envoy| unsafe { http_get_body_size(envoy, piece) })
    }

    fn protocol(&self) -> Vec<u8> {
        self.attribute(PROTOCOL)
    }

    fn client_connection(&self) -> Option<u64> {
        let (envoy, mut id) = (self.0.get()?, 0);
        // SAFETY: the filter is alive.
        unsafe { http_filter_get_attribute_int(envoy, CONNECTION_ID, &raw mut id) }.then_some(id)
    }

    fn server_connection(&self) -> u64 {
        // SAFETY: the filter is alive.
        self.0.get().map_or(0, |envoy| unsafe { http_get_upstream_connection_id(envoy) })
    }

    fn server_identity(&self) -> Vec<u8> {
        self.attribute(UPSTREAM_URI)
    }

    fn admission(&self) -> Option<Admission> {
        let envoy = self.0.get()?;
        // SAFETY: the filter is alive. The result is null, or comes from `per_route_config_new`, and the stream keeps its route.
        unsafe { get_most_specific_route_config(envoy).cast::<Admission>().as_ref() }.cloned()
    }

    fn is_response_unfinished(&self) -> bool {
        let mut timing = Timing::default();
        // SAFETY: the filter is alive.
        self.0
            .get()
            .inspect(|envoy| unsafe { http_get_timing_info(*envoy, &raw mut timing) });
        timing.is_taken[FIRST_BYTE_SENT] && !timing.is_taken[LAST_BYTE_SENT]
    }

    fn reset(&self) {
        // SAFETY: the filter is alive. Envoy completes the stream within this call, but destroys the filter later.
        let reset = |envoy: &Envoy| unsafe { http_filter_reset_stream(*envoy, LOCAL_RESET, Buffer::of(b"ursa_module")) };
        self.0.get().inspect(reset);
    }
}

type Filter = Call<Stream>;

/// Returns the status of a hook, which is `stop` if the stream is reset.
fn run(filter: &Filter, stop: u32, hook: impl FnOnce(&Filter) -> Verdict) -> u32 {
    match contain(|| hook(filter)) {
        Some(Verdict::Pass) => return CONTINUE,
        Some(Verdict::Stop) => {}
        None => filter.envoy.reset(),
    }
    stop
}

fn note(filter: &Filter, stop: u32, hook: impl FnOnce(&Filter)) -> u32 {
    run(filter, stop, |call| {
        hook(call);
        Verdict::Pass
    })
}

hooks! { "http_filter_"
    fn config_new(_: Envoy, _: Buffer, _: Buffer) -> NonNull<u8> { NonNull::dangling() }
    fn config_destroy(_: *const u8) {}
    fn per_route_config_new(_: Buffer, callers: Buffer) -> Option<Box<Admission>> {
        // SAFETY: Envoy lends the text for this hook.
        give(|| Admission::publish(str::from_utf8(unsafe { callers.bytes() }).ok()?))
    }
    fn per_route_config_destroy(admission: Option<Box<Admission>>) { take_back(admission) }
    fn new(_: *const u8, envoy: Envoy) -> *const Filter {
        contain(|| Call::new(Stream(Cell::new(Some(envoy))))).map_or(ptr::null(), Rc::into_raw)
    }
    fn destroy(filter: *const Filter) {
        // SAFETY: the pointer is null, or comes from `new` and is given back once.
        let filter = (!filter.is_null()).then(|| unsafe { Rc::from_raw(filter) });
        contain(|| filter.map(|filter| filter.envoy.0.set(None)));
    }
    fn request_headers(_: Envoy, filter: &Filter, is_end: bool) -> u32 { note(filter, STOP, |call| call.on_request_headers(is_end)) }
    fn request_body(_: Envoy, filter: &Filter, is_end: bool) -> u32 { note(filter, STOP_BODY, |call| call.on_request_body(is_end)) }
    fn request_trailers(_: Envoy, filter: &Filter) -> u32 { note(filter, STOP, |call| call.on_request_body(true)) }
    fn response_headers(_: Envoy, filter: &Filter, is_end: bool) -> u32 { run(filter, STOP, |call| call.on_response_headers(is_end)) }
    fn response_body(_: Envoy, filter: &Filter, is_end: bool) -> u32 { run(filter, STOP_BODY, |call| call.on_response_body(is_end)) }
    fn response_trailers(_: Envoy, filter: &Filter) -> u32 { run(filter, STOP, |call| call.on_response_body(true)) }
    fn stream_complete(_: Envoy, filter: &Filter) {
        contain(|| filter.on_complete());
        filter.envoy.0.set(None);
    }
    // Envoy requires these hooks too. They ignore their arguments.
    fn http_callout_done() {}
    fn http_stream_headers() {}
    fn http_stream_data() {}
    fn http_stream_trailers() {}
    fn http_stream_complete() {}
    fn http_stream_reset() {}
    fn scheduled() {}
    fn downstream_above_write_buffer_high_watermark() {}
    fn downstream_below_write_buffer_low_watermark() {}
}
