//! Connects [`ursa_module`] to Envoy's ABI for dynamic modules. It decides nothing, and is the only product code that may use `unsafe`.
//!
//! Envoy's SDK is not on crates.io, so [`declarations`] has what we use of the ABI. Each hook relies on the ABI's contract: Envoy passes the
//! pointers that our `new` hooks have returned, on the thread that has created them, and none after their `destroy` hook. Each hook also
//! catches a panic, and then ends only its own call or connection.
//!
//! Source: Envoy 1.40, `source/extensions/dynamic_modules/abi/abi.h`.

use std::{
    ffi::c_char,
    panic::{AssertUnwindSafe, catch_unwind},
    ptr,
};

/// Exports hooks under the names that Envoy looks up.
macro_rules! hooks {
    ($prefix:literal $(fn $name:ident($($arguments:tt)*) $(-> $result:ty)? $body:block)*) => {$(
        // SAFETY: the names are reserved for a module, and Envoy loads it with RTLD_LOCAL.
        #[unsafe(export_name = concat!("envoy_dynamic_module_on_", $prefix, stringify!($name)))]
        unsafe extern "C" fn $name($($arguments)*) $(-> $result)? $body
    )*};
}

mod declarations;
mod descriptors;
mod http;
mod network;
mod transport;

/// Runs `work`, and returns `None` if it panics. The message goes to Envoy's log.
fn contain<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// Makes an object that Envoy holds until a `destroy` hook. Envoy takes a null pointer as a failure.
fn give<T>(make: impl FnOnce() -> Option<T>) -> Option<Box<T>> {
    contain(make).flatten().map(Box::new)
}

/// Drops an object that Envoy gives back.
fn take_back<T>(object: Option<Box<T>>) {
    contain(|| drop(object));
}

hooks! { "program_"
    fn init() -> *const c_char {
        match contain(|| ursa_module::start(&descriptors::OfProcess)) {
            Some(Ok(())) => declarations::ABI_VERSION.as_ptr(),
            _ => ptr::null(),
        }
    }
}
