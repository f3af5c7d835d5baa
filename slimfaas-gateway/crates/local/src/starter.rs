//! Writes the manifest of a single function, for `slimfaas local init` and `slimfaas local run`.
//! Pure.

use std::fmt::Write as _;

use serde_json::Value;

/// The default of `watch`. Only source files, since a server may write its data and logs beside
/// them.
pub const SOURCE_FILES: &str = "*.{py,js,mjs,cjs,ts,go,rb,php,java,kt,cs,rs,sh}";

/// Variable with a state directory outside of the project, which the command line defines.
pub const STATE_VARIABLE: &str = "SLIMFAAS_STATE";

/// The function of a new manifest.
#[derive(Clone, Debug, Default)]
pub struct Starter {
    /// Name of the function.
    pub name: String,
    /// The binary and its arguments; empty for the example function.
    pub command: Vec<String>,
    /// Paths and globs whose changes restart the function.
    pub watch: Vec<String>,
    /// Path of the health check.
    pub health: Option<String>,
    /// Further annotations.
    pub annotations: Vec<(String, String)>,
}

impl Starter {
    /// Returns the manifest as YAML with comments.
    pub fn manifest(&self) -> String {
        let Self {
            name,
            command,
            watch,
            health,
            annotations,
        } = self;
        let command = if command.is_empty() {
            r#"["${SLIMFAAS_EXE}", example-function]"#.into()
        } else {
            list(command)
        };
        let health = health
            .as_ref()
            .map_or("# health: {path: /health}".into(), |it| {
                format!("health: {{path: {}}}", quote(it))
            });
        let mut text = format!(
            "# Run it with `slimfaas local up`, which applies changes of this file. `slimfaas local schema` describes all keys.\n\
             schemaVersion: 1\n\
             # Queued requests and the admin token, in your home directory.\n\
             state: {{directory: \"${{{STATE_VARIABLE}}}\"}}\n\
             functions:\n  {}:\n    \
             # Runs without a shell. It must listen on the port in $PORT, which also replaces {{port}} here.\n    \
             command: {command}\n    \
             # A change of these files restarts it.\n    \
             watch: {}\n    \
             # Without a health check, it is ready once it listens.\n    \
             {health}\n    \
             # The same annotations as on Kubernetes.\n    \
             annotations:\n      SlimFaas/Function: \"true\"\n",
            quote(name),
            list(watch),
        );
        for (key, value) in annotations
            .iter()
            .filter(|(key, _)| key != "SlimFaas/Function")
        {
            writeln!(text, "      {}: {}", quote(key), quote(value)).expect("writing to a string");
        }
        text
    }
}

/// Returns a YAML string in which no variable is expanded.
fn quote(text: &str) -> String {
    Value::from(text.replace('$', "$$")).to_string()
}

fn list(texts: &[String]) -> String {
    format!(
        "[{}]",
        texts
            .iter()
            .map(|text| quote(text))
            .collect::<Vec<_>>()
            .join(", ")
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::manifest::{self, FunctionRuntime};
    use super::*;

    #[test]
    fn a_command_survives_the_manifest_unchanged() {
        let command = [
            "sh",
            "-c",
            "echo \"$PORT ${HOME} $$ $${X} $$$\" # é\n: {port}",
            "null",
        ]
        .map(String::from)
        .to_vec();
        let annotations = vec![("SlimFaas/ReplicasMin".to_owned(), "1".to_owned())];
        let starter = Starter {
            name: "app".into(),
            command: command.clone(),
            annotations,
            ..Starter::default()
        };
        let (manifest, warnings) = manifest::parse(
            &starter.manifest(),
            &BTreeMap::from([(STATE_VARIABLE.into(), "state".into())]),
        )
        .expect("valid");
        let FunctionRuntime::Processes(launch) = &manifest.functions["app"].runs else {
            panic!("no command")
        };
        assert_eq!(
            (
                &launch.command,
                manifest.functions["app"].spec.replicas_min,
                warnings.len()
            ),
            (&command, 1, 0)
        );
    }
}
