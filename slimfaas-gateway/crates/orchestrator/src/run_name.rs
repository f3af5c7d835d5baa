//! The name of a run in an orchestrator. Pure.

use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;

/// Characters in the unique part of a run's name: 62 bits of its id.
const SUFFIX_CHARACTERS: u32 = 12;
/// Digits and lowercase letters.
const SUFFIX_RADIX: u32 = 36;

/// The identity of a run, from which its name in the orchestrator is derived.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunName {
    /// Unique id of the run.
    pub id: RunId,
    /// Job that the run belongs to.
    pub job: FunctionId,
}

impl RunName {
    /// Names the run of `job` that has this `id`.
    pub fn new(id: RunId, job: &FunctionId) -> Self {
        let job = job.clone();
        Self { id, job }
    }

    /// Returns `{job}-slimfaas-job-{12 letters and digits}`: the same on every gateway, and unique
    /// per run.
    pub fn text(&self) -> String {
        let job = self.job.name.replace('_', "-");
        // Names start with a letter or digit.
        format!(
            "{}-slimfaas-job-{}",
            job.trim_start_matches('-'),
            self.suffix()
        )
    }

    fn suffix(&self) -> String {
        // Two runs may share the first half of their ids, which is time, so both halves are mixed.
        let id = u128::from_be_bytes(self.id.0);
        let time = (id >> u64::BITS) as u64;
        let random = id as u64;
        let mut bits = random ^ time.rotate_left(52);

        let mut text = String::new();
        for _ in 0..SUFFIX_CHARACTERS {
            let digit = (bits % u64::from(SUFFIX_RADIX)) as u32;
            text.push(char::from_digit(digit, SUFFIX_RADIX).expect("less than the radix"));
            bits /= u64::from(SUFFIX_RADIX);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn name(job: &str, id: RunId) -> String {
        let job = FunctionId::new("demo", job);
        RunName { id, job }.text()
    }

    fn entropy(number: u32) -> [u8; 10] {
        let mut entropy = [0; 10];
        entropy[6..].copy_from_slice(&number.wrapping_mul(0x9e37_79b1).to_be_bytes());
        entropy
    }

    #[test]
    fn names_are_stable_and_unique() {
        let id = RunId::parse("0190a6b0-0000-7000-8000-000000000001").unwrap();
        assert_eq!(name("fib_1", id), name("fib-1", id));
        assert!(
            name("report", id).starts_with("report-slimfaas-job-"),
            "{}",
            name("report", id)
        );
        assert!(name("_a_", id).starts_with("a--slimfaas-job-"));
        assert_eq!(name(&"x".repeat(30), id).len(), 56);

        let names: BTreeSet<String> = (0..10_000)
            .map(|n| name("job", RunId::new(1, entropy(n))))
            .collect();
        assert_eq!(names.len(), 10_000);
    }
}
