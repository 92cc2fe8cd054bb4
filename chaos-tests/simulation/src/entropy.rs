//! Makes all randomness on a thread depend on a seed: hash maps, `select!`, election timeouts and ids. It also freezes the wall clock at
//! [`TODAY`]. To do this, it replaces the C library's `getrandom` and `clock_gettime` in the binaries of this crate. Threads without a seed
//! get the system's values.
#![allow(
    unsafe_code,
    reason = "the C library calls it with a raw buffer, and a thread without a seed passes it on to the system"
)]
use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};

/// Time of day on a thread with a seed, in seconds since 1970.
pub const TODAY: i64 = 1_780_000_000;

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds the randomness of this thread. Call it first on a new thread, because it does not affect values that were generated earlier.
pub fn seed_this_thread(seed: u64) {
    STATE.set(Some(mix(seed ^ 0x5151_9abc_def0_1234)));
}

/// SplitMix64's finalizer.
fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Replaces the C library's `getrandom`, so that a seeded thread gets deterministic bytes.
///
/// # Safety
/// As for `getrandom(2)`: `buf` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buf: *mut c_void, len: usize, flags: c_uint) -> isize {
    let Some(mut state) = STATE.get() else {
        // SAFETY: the caller guarantees that `buf` is valid for `len` bytes.
        let got = unsafe { libc::syscall(libc::SYS_getrandom, buf, len, flags) };
        return isize::try_from(got).unwrap_or(-1);
    };
    let mut done = 0;
    while done < len {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let bytes = mix(state).to_le_bytes();
        let part = bytes.len().min(len - done);
        // SAFETY: `done + part` is at most `len`, and the caller guarantees that `len` bytes are writable.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buf.cast::<u8>().add(done), part) };
        done += part;
    }
    STATE.set(Some(state));
    isize::try_from(len).unwrap_or(-1)
}

/// Replaces the C library's `clock_gettime`. Only the wall clock is changed. tokio's paused clock controls how time passes.
///
/// # Safety
/// As for `clock_gettime(2)`: `now` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, now: *mut libc::timespec) -> c_int {
    if STATE.get().is_some() && clock == libc::CLOCK_REALTIME && !now.is_null() {
        let today = libc::timespec { tv_sec: TODAY, tv_nsec: 0 };
        // SAFETY: the caller guarantees that `now` is valid for writes.
        unsafe { now.write(today) };
        return 0;
    }
    // SAFETY: the caller guarantees that `now` is valid for writes.
    let done = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, now) };
    c_int::try_from(done).unwrap_or(-1)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::hash::BuildHasher;
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    fn drawn(seed: Option<u64>) -> (u64, u64) {
        let draw = move || {
            if let Some(seed) = seed {
                seed_this_thread(seed);
            }
            (rand::random(), HashMap::<u8, u8>::new().hasher().hash_one(1))
        };
        std::thread::spawn(draw).join().unwrap()
    }

    #[test]
    fn thread_randomness_is_determined_by_the_seed() {
        assert_eq!(drawn(Some(1)), drawn(Some(1)));
        let (other, unseeded) = (drawn(Some(2)), drawn(None));
        let one = drawn(Some(1));
        assert!(one.0 != other.0 && one.1 != other.1);
        assert!(one.0 != unseeded.0 && one.1 != unseeded.1);
    }

    #[test]
    fn wall_clock_is_frozen_on_a_seeded_thread() {
        let today = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let seeded = std::thread::spawn(move || {
            seed_this_thread(1);
            today()
        });
        assert_eq!(seeded.join().unwrap(), TODAY as u64);
        assert!(today() != TODAY as u64, "the machine's own");
    }
}
