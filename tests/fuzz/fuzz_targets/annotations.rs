//! Annotations of any content give a function, and a problem for each value that was not understood.
#![no_main]

use std::collections::BTreeMap;

use libfuzzer_sys::fuzz_target;
use slimfaas_config::annotations;

// One annotation a line: `Schedule={"TimeZoneID": …}`.
fuzz_target!(|text: &str| {
    let lines = text.lines().filter_map(|line| line.split_once('='));
    let annotations: BTreeMap<String, String> =
        lines.map(|(name, value)| (format!("SlimFaas/{name}"), value.to_owned())).collect();
    let (spec, problems) = annotations::parse(&annotations);
    // Read again, what was understood does not change.
    let (again, same) = annotations::parse_with_last_good(&annotations, Some(&spec));
    assert_eq!((again, same.len()), (spec, problems.len()));
});
