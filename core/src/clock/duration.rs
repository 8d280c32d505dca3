//! Parses durations such as `1h 30min`. All of Einmal's crates use this instead of calling humantime.

use std::time::Duration;

use humantime::DurationError;

/// Like [`humantime::parse_duration`], which panics if the terms add up to exactly 2^64 seconds.
///
/// # Errors
/// Fails if `text` is not a duration, or is too long for a [`Duration`].
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    // A single term can't cause the panic, so the terms are first added up here.
    let mut sum = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let from_unit = rest.trim_start_matches(|c: char| !c.is_alphabetic());
        let next = from_unit.trim_start_matches(|c: char| !c.is_ascii_digit());
        let term = rest.strip_suffix(next).unwrap_or(rest);
        let duration = humantime::parse_duration(term).map_err(|error| match error {
            DurationError::InvalidCharacter(at) => DurationError::InvalidCharacter(start + at),
            DurationError::NumberExpected(at) => DurationError::NumberExpected(start + at),
            error => error,
        })?;
        (sum, rest) = (sum.checked_add(duration).ok_or(DurationError::NumberOverflow)?, next);
    }
    humantime::parse_duration(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_that_add_up_to_more_than_the_longest_duration_are_refused() {
        for text in [
            "18446744073709551615s 1000000000ns",
            "1000ms18446744073709551615s999ms1ms",
            "0.5s 18446744073709551615.5s",
            "0.5s 18446744073709551615.5s !",
            "18446744073709551615s 1000.0000001ms",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn other_text_has_the_same_result_as_in_humantime() {
        for text in
            "|0| |8d|1h30m| 1 h 30 min |1.5h 2µs|1h30|1h 0|1h 2x|1h 2!|1h 2m !|h|18446744073709551615s"
                .split('|')
        {
            let [own, theirs] = [parse_duration(text), humantime::parse_duration(text)]
                .map(|result| result.map_err(|error| error.to_string()));
            assert_eq!(own, theirs, "{text}");
        }
    }
}
