//! Integer conversions that an invariant makes lossless.

/// Converts a value that is known to fit. Clamping it instead would hide a broken invariant.
#[track_caller]
pub fn lossless_cast<T: TryInto<U>, U>(value: T) -> U {
    value.try_into().unwrap_or_else(|_| unreachable!("integer conversion out of range"))
}
