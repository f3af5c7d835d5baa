//! Parses the text of a gateway's `/metrics`.

use anyhow::{Context, Result};

/// The sum of a metric's series that have all these labels (`reason="call"`); 0 without any.
///
/// # Errors
/// When a matching value is not an integer.
pub fn sum(text: &str, name: &str, labels: &[&str]) -> Result<u64> {
    let mut total = 0;
    for (series, value) in text.lines().filter_map(|line| line.rsplit_once(' ')) {
        let has_name = series.split('{').next() == Some(name);
        if has_name && labels.iter().all(|label| series.contains(label)) {
            total += value
                .parse::<u64>()
                .with_context(|| format!("no whole number: {series} {value}"))?;
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_a_name_and_labels_are_summed() {
        let text = "# TYPE a gauge\n\
                    a{x=\"1\",y=\"1\"} 2\n\
                    a{x=\"1\",y=\"2\"} 3\n\
                    a{x=\"2\"} 7\n\
                    ab 11\n\
                    c 0.5\n";

        assert_eq!(sum(text, "a", &["x=\"1\""]).unwrap(), 5);
        assert_eq!(sum(text, "a", &["x=\"1\"", "y=\"2\""]).unwrap(), 3);
        assert_eq!(sum(text, "a", &[]).unwrap(), 12);
        assert_eq!(sum(text, "b", &[]).unwrap(), 0);
        assert!(sum(text, "c", &[]).is_err());
    }
}
