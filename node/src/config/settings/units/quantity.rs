//! Converts sizes and durations to a key's unit, without rounding.

use anyhow::{Result, anyhow, bail, ensure};
use bytesize::ByteSize;

/// The unit of a key's plain number.
#[derive(Clone, Copy, Debug)]
pub struct Unit {
    pub name: &'static str,
    /// In bytes or nanoseconds.
    scale: u128,
    /// A valid value for error messages.
    example: &'static str,
}

const SECOND: u128 = 1_000_000_000;

pub const BYTES: Unit = Unit { name: "bytes", scale: 1, example: "128MiB" };
pub const KIB: Unit = Unit { name: "KiB", scale: 1 << 10, example: "128MiB" };
pub const MIB: Unit = Unit { name: "MiB", scale: 1 << 20, example: "2GiB" };
pub const GIB: Unit = Unit { name: "GiB", scale: 1 << 30, example: "2TiB" };
pub const MILLISECONDS: Unit = Unit { name: "milliseconds", scale: SECOND / 1000, example: "500ms" };
pub const SECONDS: Unit = Unit { name: "seconds", scale: SECOND, example: "30s" };
pub const DAYS: Unit = Unit { name: "days", scale: 86_400 * SECOND, example: "14d" };

/// Converts a size such as `128MiB` or `1.5 GB`.
pub fn size(text: &str, unit: Unit) -> Result<i64> {
    let invalid =
        || anyhow!("expected a size such as \"{}\", or a whole number of {}", unit.example, unit.name);
    let (number, suffix) =
        text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(0));
    let suffix = suffix.trim_start();
    ensure!(!number.is_empty() && suffix.bytes().all(|byte| byte.is_ascii_alphabetic()), invalid());
    // `ByteSize` rounds fractions and saturates, so it only looks up the suffix.
    let ByteSize(factor) = format!("1{suffix}").parse().map_err(|_| invalid())?;
    match suffix.as_bytes() {
        [letter] if factor > 1 => {
            let prefix = char::from(letter.to_ascii_uppercase());
            bail!(
                "the unit is ambiguous. Write {prefix}iB for powers of 1024, or {prefix}B for powers of 1000"
            )
        }
        [first, b'b'] if first.is_ascii_uppercase() => bail!("{suffix} means bits. Give the size in bytes"),
        _ => {}
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| invalid())?;
    let denominator = 10_u128.checked_pow(u32::try_from(fraction.len())?);
    let denominator = denominator.and_then(|power| power.checked_mul(unit.scale)).ok_or_else(invalid)?;
    divide(digits.checked_mul(factor.into()).ok_or_else(too_large)?, denominator, unit)
}

/// Converts a duration such as `30s` or `1h 30m`.
pub fn duration(text: &str, unit: Unit) -> Result<i64> {
    let invalid =
        || anyhow!("expected a duration such as \"{}\", or a whole number of {}", unit.example, unit.name);
    // `humantime` ignores spaces inside a number, and would read `1 30s` as 130 seconds.
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_digit = |it: char| it.is_ascii_digit();
    ensure!(
        !words.windows(2).any(|pair| pair[0].ends_with(is_digit) && pair[1].starts_with(is_digit)),
        invalid()
    );
    let duration = humantime::parse_duration(text).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => anyhow!("the duration is too long or too precise"),
        _ => invalid(),
    })?;
    // It also reads `128M` as 128 months.
    let mut suffixes = text.split(|it: char| !it.is_alphabetic());
    ensure!(
        !suffixes.any(|suffix| suffix == "M" || suffix.starts_with("month") || suffix.starts_with('y')),
        "months and years vary in length. Use ms, s, m (minutes), h, d or w"
    );
    divide(duration.as_nanos(), unit.scale, unit)
}

fn divide(numerator: u128, denominator: u128, unit: Unit) -> Result<i64> {
    let whole = i64::try_from(numerator / denominator).map_err(|_| too_large())?;
    ensure!(
        numerator.is_multiple_of(denominator),
        "this is not a whole number of {}. The nearest values are {whole} and {}",
        unit.name,
        i128::from(whole) + 1
    );
    Ok(whole)
}

fn too_large() -> anyhow::Error {
    anyhow!("the value is too large")
}
