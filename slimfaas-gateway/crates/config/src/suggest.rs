//! Suggestions for mistyped names. Pure.

/// Maximum length of a word that gets a suggestion, in bytes.
const WORD_MAX: usize = 100;

/// Returns the most similar of the `candidates`, if any is similar enough. Not case sensitive.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if word.len() > WORD_MAX {
        return None;
    }

    let word = word.to_ascii_lowercase();
    let length = word.chars().count();
    candidates
        .into_iter()
        // The difference in length is a lower bound of the edit distance, which takes quadratic
        // time.
        .filter(|name| name.chars().count().abs_diff(length) <= tolerance(name))
        .map(|name| {
            (
                strsim::osa_distance(&word, &name.to_ascii_lowercase()),
                name,
            )
        })
        .filter(|(distance, name)| *distance <= tolerance(name))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

/// Returns `; did you mean X?`, or an empty string if no known name is similar.
pub fn did_you_mean<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, candidates).map_or_else(String::new, |name| format!("; did you mean {name}?"))
}

/// Returns the allowed edit distance: one typo per four letters, from one to four.
fn tolerance(name: &str) -> usize {
    (name.len() / 4).clamp(1, 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_wins_and_far_ones_are_not_offered() {
        let candidates = ["ReplicasMin", "ReplicasAtStart", "Scale", "Schedule"];
        for (word, expected) in [
            ("ReplicaMin", Some("ReplicasMin")),
            ("replicasmin", Some("ReplicasMin")),
            ("Sacle", Some("Scale")),
            ("Scales", Some("Scale")),
            ("Schedules", Some("Schedule")),
            ("Image", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, candidates), expected, "{word}");
        }
        assert_eq!(nearest(&"x".repeat(WORD_MAX + 1), ["x"]), None);
    }
}
