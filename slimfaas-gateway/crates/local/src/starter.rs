//! Writes the manifest of a single function, for `slimfaas local init` and `slimfaas local run`.
//! Pure.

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
        let name = quote(&self.name);
        let watch = list(&self.watch);
        let command = if self.command.is_empty() {
            // Without a command, the manifest runs the example that is built into this binary.
            r#"["${SLIMFAAS_EXE}", example-function, --address=127.0.0.1]"#.to_owned()
        } else {
            list(&self.command)
        };
        let health_line = match &self.health {
            Some(path) => format!("health: {{path: {}}}", quote(path)),
            None => "# health: {path: /health}".to_owned(),
        };

        let mut text = format!(
            "\
# Run it with `slimfaas local up`, which applies changes of this file. \
`slimfaas local schema` describes all keys.
schemaVersion: 1
# Queued requests and the admin token, in your home directory.
state: {{directory: \"${{{STATE_VARIABLE}}}\"}}
functions:
  {name}:
    # Runs without a shell. It must listen on the port in $PORT, which also replaces {{port}} here.
    command: {command}
    # A change of these files restarts it.
    watch: {watch}
    # Without a health check, it is ready once it listens.
    {health_line}
    # The same annotations as on Kubernetes.
    annotations:
      SlimFaas/Function: \"true\"
"
        );

        for (key, value) in &self.annotations {
            // The template already has this annotation, and YAML forbids duplicate keys.
            if key != "SlimFaas/Function" {
                text.push_str(&format!("      {}: {}\n", quote(key), quote(value)));
            }
        }
        text
    }
}

/// Returns a YAML string in which no variable is expanded.
fn quote(text: &str) -> String {
    Value::from(text.replace('$', "$$")).to_string()
}

fn list(texts: &[String]) -> String {
    let items: Vec<String> = texts.iter().map(|text| quote(text)).collect();
    format!("[{}]", items.join(", "))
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
        let env = BTreeMap::from([(STATE_VARIABLE.into(), "state".into())]);

        let (manifest, warnings) = manifest::parse(&starter.manifest(), &env).expect("valid");

        let FunctionRuntime::Processes(launch) = &manifest.functions["app"].runtime else {
            panic!("no command")
        };
        assert_eq!(launch.command, command);
        assert_eq!(manifest.functions["app"].spec.replicas_min, 1);
        assert_eq!(warnings, []);
    }
}
