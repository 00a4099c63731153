//! Human-readable formatting of sizes and durations.

/// Formats a byte count in powers of 1000, as go-humanize does: `25 kB`, `1.5 MB`.
pub fn bytes(count: u64) -> String {
    let mut value = count as f64;
    let mut units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    if count < 10 {
        return format!("{count} {unit}");
    }
    for larger in units {
        if value < 1000.0 {
            break;
        }
        value /= 1000.0;
        unit = larger;
    }
    // Like go-humanize, round half up to one decimal place first, and then choose how many decimals to print.
    let rounded = (value * 10.0 + 0.5).floor() / 10.0;
    if rounded < 10.0 {
        format!("{rounded:.1} {unit}")
    } else {
        format!("{rounded:.0} {unit}")
    }
}

/// Formats a duration in the largest unit that suits it: `2.5 ms`, `12 s`, `3 h`.
pub fn seconds(seconds: f64) -> String {
    match seconds {
        hours if hours >= 7200.0 => format!("{:.0} h", hours / 3600.0),
        long if long >= 1.0 => format!("{long:.0} s"),
        short if short >= 0.01 => format!("{:.0} ms", short * 1000.0),
        shorter => format!("{:.1} ms", shorter * 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_formatted_with_units() {
        assert_eq!(bytes(24_576), "25 kB");
        assert_eq!(bytes(1_234_567), "1.2 MB");
        assert_eq!(bytes(7), "7 B");
        assert_eq!(seconds(0.0025), "2.5 ms");
        assert_eq!(seconds(0.064), "64 ms");
        assert_eq!(seconds(12.3), "12 s");
    }
}
