//! Any annotations, one per line as in `Schedule={…}`, give a function and a problem for each
//! invalid value.

use std::collections::BTreeMap;

use slimfaas_config::annotations;

pub fn check(input: &[u8]) -> Option<()> {
    let text = str::from_utf8(input).ok()?;
    let lines = text.lines().filter_map(|line| line.split_once('='));
    let annotations: BTreeMap<String, String> = lines
        .map(|(name, value)| (format!("SlimFaas/{name}"), value.to_owned()))
        .collect();
    let (spec, problems) = annotations::parse(&annotations);

    // Parsing again, with the result as the fallback, changes nothing.
    let (second_spec, second_problems) =
        annotations::parse_with_last_good(&annotations, Some(&spec));
    assert_eq!(second_spec, spec);
    assert_eq!(second_problems.len(), problems.len());
    Some(())
}
