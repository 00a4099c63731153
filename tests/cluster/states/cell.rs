//! One operation, its outcome in one state, and the judgement of that outcome.

use std::{
    fmt,
    time::{Duration, Instant},
};

use api::rpc::Rpc;

use super::{
    expectations::{Class, State},
    seed::MOVED_VALUE,
};

/// Time after which an operation counts as hung. A command may use its timeout of 5 s twice, and then ask for the state.
pub const HUNG_AFTER: Duration = Duration::from_secs(25);
/// Number of characters of an outcome that a report shows.
const SHOWN_CHARS: usize = 900;

/// An operation. Its texts may contain the variables of `Scene::fill_in`.
pub enum Action {
    /// A request in the JSON gateway's format, which is sent over gRPC.
    Rpc(Rpc, String),
    Command(String),
    Page(String),
}

impl Action {
    pub fn text(&self) -> &str {
        let (Self::Rpc(_, text) | Self::Command(text) | Self::Page(text)) = self;
        text
    }
}

/// The trace that a write leaves: the start of a line of `seed::contents`.
enum Effect {
    Adds(String),
    Removes(String),
}

/// An operation and its right result.
#[allow(clippy::struct_excessive_bools, reason = "these are independent options")]
pub struct Row {
    pub class: Class,
    pub action: Action,
    shown: Vec<String>,
    effect: Option<Effect>,
    /// Whether the right result is an error.
    is_error: bool,
    /// Whether the operation would disturb others, so that it runs after them and alone.
    pub is_exclusive: bool,
    /// Whether the operation runs until it is interrupted.
    pub is_endless: bool,
    /// Whether the operation takes too long to complete, so that it runs only where it must be refused.
    pub is_slow: bool,
}

impl Row {
    pub fn new(class: Class, action: Action) -> Self {
        Self {
            class,
            action,
            shown: Vec::new(),
            effect: None,
            is_error: false,
            is_exclusive: false,
            is_endless: false,
            is_slow: false,
        }
    }

    pub fn shows(mut self, text: &str) -> Self {
        self.shown.push(text.to_owned());
        self
    }

    pub fn fails_with(mut self, text: &str) -> Self {
        self.is_error = true;
        self.shows(text)
    }

    pub fn adds(mut self, line: &str) -> Self {
        self.effect = Some(Effect::Adds(line.to_owned()));
        self
    }

    pub fn removes(mut self, line: &str) -> Self {
        self.effect = Some(Effect::Removes(line.to_owned()));
        self
    }

    pub fn exclusive(mut self) -> Self {
        self.is_exclusive = true;
        self
    }

    pub fn endless(mut self) -> Self {
        self.is_endless = true;
        self
    }

    pub fn slow(mut self) -> Self {
        self.is_slow = true;
        self
    }

    /// Applies `change` to the request and to the expected texts.
    pub fn map_text(mut self, change: impl Fn(&str) -> String) -> Self {
        let (Action::Rpc(_, request) | Action::Command(request) | Action::Page(request)) = &mut self.action;
        for text in self.shown.iter_mut().chain([request]) {
            *text = change(text);
        }
        self
    }

    /// Returns the texts that the right result contains.
    pub fn shown(&self) -> &[String] {
        &self.shown
    }

    pub fn is_shown_by(&self, text: &str) -> bool {
        self.shown.iter().all(|part| text.contains(part))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Succeeded,
    Failed,
    /// The operation still runs, and has said that it retries.
    Retries,
    Hung,
}

pub struct Outcome {
    pub ending: Ending,
    /// The response, the output or the page.
    pub text: String,
}

pub struct Cell {
    row: Row,
    outcome: Outcome,
    took: Duration,
}

impl Cell {
    pub fn measure(row: Row, run: impl FnOnce(&Row) -> Outcome) -> Self {
        let began = Instant::now();
        let outcome = run(&row);
        let took = began.elapsed();
        Self { row, outcome, took }
    }

    /// Describes what is wrong with the cell, if anything is. `contents` is what the cluster holds after all cells.
    pub fn fault(&self, state: State, contents: &[String]) -> Option<String> {
        let fault = if self.outcome.ending == Ending::Hung {
            Some("hangs".to_owned())
        } else if self.row.class == Class::Diagnosis {
            self.fault_of_diagnosis(state)
        } else if state.serves(self.row.class) {
            self.fault_of_result(state, contents)
        } else {
            self.fault_of_refusal(state, contents)
        };
        fault.map(|fault| format!("FAULT {fault}: {self}"))
    }

    fn fault_of_diagnosis(&self, state: State) -> Option<String> {
        let is_command = matches!(self.row.action, Action::Command(_));
        if !self.has_any(state.names()) {
            Some("does not name the state".to_owned())
        } else if is_command && state.is_problem() && self.outcome.ending != Ending::Failed {
            Some("reports health".to_owned())
        } else {
            None
        }
    }

    fn fault_of_result(&self, state: State, contents: &[String]) -> Option<String> {
        let Outcome { ending, text } = &self.outcome;
        let expected = if self.row.is_error {
            Ending::Failed
        } else {
            Ending::Succeeded
        };
        let serves_no_keys = matches!(state, State::Paused | State::Restoring);
        if *ending != expected {
            Some(format!("should have {expected:?}"))
        } else if !self.row.is_shown_by(text) {
            Some(format!("does not show {:?}", self.row.shown))
        } else if serves_no_keys && self.row.action.text() == "endpoint status" && !self.has_any(state.names()) {
            Some("reports health that the member lacks".to_owned())
        } else if state == State::MovedPrefix && self.row.class != Class::Backup && text.contains(MOVED_VALUE) {
            Some("shows a key that has moved".to_owned())
        } else if self.has_effect(contents) == Some(false) {
            Some("reports success without its effect".to_owned())
        } else {
            None
        }
    }

    fn fault_of_refusal(&self, state: State, contents: &[String]) -> Option<String> {
        let ending = self.outcome.ending;
        let is_explained = match self.row.action {
            Action::Rpc(..) => self.has_any(&state.errors()),
            Action::Command(_) => self.has_any(state.names()) && self.has_any(state.next_steps()),
            Action::Page(_) => self.has_any(state.names()),
        };
        let is_outcome_unknown = self.has_any(&["request timed out", "outcome of the write is unknown"]);
        // The restore that ends this state has replaced the keys and leases.
        let has_effect = state != State::Restoring && self.has_effect(contents) == Some(true);
        if ending == Ending::Succeeded {
            Some("should have been refused".to_owned())
        } else if ending == Ending::Retries && !state.is_temporary() {
            Some("retries a permanent error".to_owned())
        } else if !is_explained {
            Some("does not name the state and the next step".to_owned())
        } else if ending == Ending::Failed && !is_outcome_unknown && has_effect {
            Some("is refused, but has its effect".to_owned())
        } else {
            None
        }
    }

    fn has_any(&self, words: &[&str]) -> bool {
        words.iter().any(|word| self.outcome.text.contains(word))
    }

    fn has_effect(&self, contents: &[String]) -> Option<bool> {
        let has = |start: &str| contents.iter().any(|line| line.starts_with(start));
        self.row.effect.as_ref().map(|effect| match effect {
            Effect::Adds(line) => has(line),
            Effect::Removes(line) => !has(line),
        })
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.row.action {
            Action::Rpc(rpc, _) => write!(f, "RPC {rpc:?}")?,
            Action::Command(line) => write!(f, "dipperctl {line}")?,
            Action::Page(name) => write!(f, "page {name}")?,
        }
        let text: String = self.outcome.text.trim().chars().take(SHOWN_CHARS).collect();
        let Self { row, outcome, took } = self;
        write!(f, " [{:?}] {:?} after {took:.1?}: {text:?}", row.class, outcome.ending)
    }
}
