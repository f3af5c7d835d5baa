//! Explains a function without ages, counts of requests or callers. Such a text stays true until the
//! state changes, and names nothing outside of the function's namespace.

use slimfaas_model::scaling::schedule::CalendarState;

use super::{ExplainInput, Explanation, FunctionState, QueueSummary, describe_calendar, explain};

/// Like [`explain`], for a text that is stored and read later. The reasons in `input` must have
/// [`ReasonDetail::Lasting`](super::ReasonDetail).
pub fn summarize(input: &ExplainInput<'_>) -> Explanation {
    let input = ExplainInput {
        unchanged_for: None,
        waiting: 0,
        queue: QueueSummary::default(),
        ..input.clone()
    };

    let text = if let Some(failure) = input.failure {
        format!("A replica is not ready: {}", failure.describe())
    } else {
        let state = input.lasting_state();
        input.alert(&state).map_or(state, |alert| alert.text)
    };
    Explanation {
        text,
        ..explain(&input)
    }
}

impl ExplainInput<'_> {
    fn lasting_state(&self) -> String {
        let (state, text) = self.normal_state();
        let Some(decision) = self.decision else {
            return format!("{state}.");
        };
        let calendar = CalendarState {
            until: None,
            ..decision.calendar
        };

        match (state, describe_calendar(calendar, self.name, self.now)) {
            (FunctionState::Starting, _) if self.replicas_requested == 0 => text,
            (FunctionState::Starting, _) => "Starting.".to_owned(),
            (FunctionState::Asleep, _) if self.replicas_ready > 0 => "Frozen.".to_owned(),
            (FunctionState::Asleep, Some(calendar)) if decision.is_off() => {
                calendar + &self.and_start()
            }
            (FunctionState::Asleep, _) => text,
            (_, Some(calendar)) if self.is_kept_awake() => calendar,
            _ => self.awake_by_use(),
        }
    }
}
