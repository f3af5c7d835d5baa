//! Parses Kubernetes quantities, such as `500m` or `10Mi`. Pure.

/// The quantity `1`, in billionths.
const ONE: u128 = 1_000_000_000;

const WHOLE_DIGITS_MAX: usize = 15;
const FRACTION_DIGITS_MAX: usize = 9;

/// Returns a size in whole bytes, or `None` if it is malformed or too large.
pub fn bytes(text: &str) -> Option<u64> {
    u64::try_from(parse(text)? / ONE).ok()
}

/// Returns the quantity in billionths, in which every suffix is a whole number, or `None` if it is
/// malformed.
pub fn parse(text: &str) -> Option<u128> {
    let end = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let factor = suffix_factor(suffix)?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    if whole.len() > WHOLE_DIGITS_MAX || fraction.len() > FRACTION_DIGITS_MAX {
        return None;
    }

    let denominator = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let whole_billionths = digits_or_zero(whole)?.checked_mul(factor)?;
    let fraction_billionths = digits_or_zero(fraction)?.checked_mul(factor)? / denominator;
    whole_billionths.checked_add(fraction_billionths)
}

/// Returns the value of a suffix, in billionths.
fn suffix_factor(suffix: &str) -> Option<u128> {
    let factor = match suffix {
        "n" => 1,
        "u" => 1_000,
        "m" => 1_000_000,
        "" => ONE,
        "k" => ONE * 10_u128.pow(3),
        "M" => ONE * 10_u128.pow(6),
        "G" => ONE * 10_u128.pow(9),
        "T" => ONE * 10_u128.pow(12),
        "P" => ONE * 10_u128.pow(15),
        "Ki" => ONE << 10,
        "Mi" => ONE << 20,
        "Gi" => ONE << 30,
        "Ti" => ONE << 40,
        "Pi" => ONE << 50,
        _ => return None,
    };
    Some(factor)
}

fn digits_or_zero(digits: &str) -> Option<u128> {
    if digits.is_empty() {
        return Some(0);
    }
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_compare_across_suffixes() {
        let ordered = [
            "0", "1n", "100m", "0.5", "1", "1.5", "1k", "1Ki", "400Mi", "0.5Gi", "1G", "1Gi", "2T",
        ];
        for pair in ordered.windows(2) {
            assert!(
                parse(pair[0]).unwrap() < parse(pair[1]).unwrap(),
                "{pair:?}"
            );
        }

        assert_eq!(parse("1000m"), parse("1"));
        assert_eq!(parse("1024Mi"), parse("1Gi"));
        assert_eq!(parse(".5"), parse("500m"));

        for wrong in [
            "",
            "-1",
            "1e3",
            "m",
            "1.2.3",
            "1 Gi",
            "1gb",
            "9999999999999999Pi",
            "Infinity",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
