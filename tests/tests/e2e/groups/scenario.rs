//! Runs scenarios on one installation, each in its own namespace and thread.

use anyhow::{Result, ensure};

use super::application::Application;
use super::installation::{GATEWAY_REPLICAS, Installation};

/// Environment variable with the comma-separated names of the scenarios to run; by default all.
const SELECTION: &str = "SLIMFAAS_GROUP_SCENARIOS";

type ScenarioPart = fn(&Application<'_>) -> Result<()>;

pub(super) struct GroupScenario {
    name: &'static str,
    copies: usize,
    concurrent: ScenarioPart,
    exclusive: Option<ScenarioPart>,
}

impl GroupScenario {
    /// A scenario that runs beside all others. `name` becomes a part of its namespace's name.
    pub(super) fn new(name: &'static str, concurrent: ScenarioPart) -> Self {
        Self {
            name,
            copies: 1,
            concurrent,
            exclusive: None,
        }
    }

    /// Adds a second part, which may disrupt the gateways, or has a client with a deadline. Second
    /// parts run one after the other, once all first parts have ended.
    pub(super) fn then_alone(mut self, exclusive: ScenarioPart) -> Self {
        self.exclusive = Some(exclusive);
        self
    }

    /// Runs each part in several namespaces at once.
    pub(super) fn copies(mut self, copies: usize) -> Self {
        self.copies = copies;
        self
    }
}

/// Runs the selected scenarios. A failure is printed at once, and does not stop the others.
pub(super) fn run(test: &str, chart_values: &[&str], scenarios: &[GroupScenario]) -> Result<()> {
    let selected = select(scenarios)?;
    let mut copies = Vec::new();
    let mut names = Vec::new();
    for &scenario in &selected {
        for copy in 0..scenario.copies {
            copies.push((scenario, copy));
            names.push(format!("{}-{copy}", scenario.name));
        }
    }

    let Some(installation) = &Installation::install(test, chart_values, &names)? else {
        return Ok(());
    };
    let mut runs = Vec::new();
    for (index, (scenario, copy)) in copies.into_iter().enumerate() {
        let application = Application {
            installation,
            fixture: &installation.served[index],
            name: &names[index],
            copy,
        };
        runs.push(ScenarioRun {
            scenario,
            application,
            failure: None,
        });
    }

    std::thread::scope(|scope| {
        for run in &mut runs {
            scope.spawn(|| run.execute(run.scenario.concurrent));
        }
    });

    for copies in runs.chunk_by_mut(|left, right| left.scenario.name == right.scenario.name) {
        let Some(exclusive) = copies[0].scenario.exclusive else {
            continue;
        };
        installation
            .gateway
            .wait_ready("slimfaas", GATEWAY_REPLICAS)?;
        std::thread::scope(|scope| {
            for run in copies.iter_mut().filter(|run| run.failure.is_none()) {
                scope.spawn(move || run.execute(exclusive));
            }
        });
    }

    let failures: Vec<_> = runs.into_iter().filter_map(|run| run.failure).collect();
    ensure!(
        failures.is_empty(),
        "failed scenarios, with details above:\n{}",
        failures.join("\n")
    );
    Ok(())
}

fn select(scenarios: &[GroupScenario]) -> Result<Vec<&GroupScenario>> {
    let selection = std::env::var(SELECTION).unwrap_or_default();
    if selection.is_empty() {
        return Ok(scenarios.iter().collect());
    }

    let known: Vec<_> = scenarios.iter().map(|scenario| scenario.name).collect();
    let wanted: Vec<_> = selection.split(',').collect();
    for name in &wanted {
        ensure!(
            known.contains(name),
            "{SELECTION}: expected one of {known:?}, found {name:?}"
        );
    }
    Ok(scenarios
        .iter()
        .filter(|scenario| wanted.contains(&scenario.name))
        .collect())
}

/// One copy of a scenario.
struct ScenarioRun<'a> {
    scenario: &'a GroupScenario,
    application: Application<'a>,
    failure: Option<String>,
}

impl ScenarioRun<'_> {
    fn execute(&mut self, part: ScenarioPart) {
        let application = &self.application;
        match part(application) {
            Ok(()) => application.report("passed"),
            Err(error) => {
                application.report(format_args!(
                    "FAILED: {error:#}\n{}",
                    application.diagnose()
                ));
                self.failure = Some(format!("{}: {error:#}", application.name));
            }
        }
    }
}
