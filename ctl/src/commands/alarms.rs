//! `ursactl alarms`: lists, acknowledges and silences the alarms of the global control plane, and tests its notifications.
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};
use ursa_api::alarms::{
    AlarmList, AlarmReceiverState, AlarmSeverity, AlarmSilence, AlarmState, MAX_SILENCE_SECONDS, NotificationTest, OnCallAlarm,
};
use ursa_ctl_client::client::{BlockingClient, typed};
use ursa_ctl_client::error::{Error, FailureExitCode, Result};
use ursa_diagnosis::{CheckFinding, CheckStatus};

use crate::access::ConnectionArgs;
use crate::durations::age;
use crate::kinds::part;
use crate::namespace::NamespaceArg;
use crate::output::OutputArgs;
use crate::terminal::{Colour, Paint, line, note, print, warn, width};
use crate::wait::duration;
use crate::{report, text::wrap};

const NO_RECEIVER: &str = "no receiver gets notifications: set `notifications.receivers` at the global control plane";

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AlarmsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Also show the alarms that were resolved in the last hour
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    access: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum Action {
    /// End the alarms about a service, and take its present calls as usual
    Accept(super::traffic::Accept),
    /// Tell the others that you take care of an alarm
    Ack {
        /// The alarm's id
        id: String,
        /// A note for the others
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Remove the acknowledgement of an alarm
    Unack {
        /// The alarm's id
        id: String,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Send no new alarms of a service or a zone, during planned work
    Silence {
        /// A zone, or a service as [ZONE/]NAME[.NAMESPACE]
        #[arg(value_name = "SERVICE|ZONE", required_unless_present = "zone")]
        name: Option<String>,
        /// How long, such as 30m or 2h; at most 7d
        #[arg(long = "for", value_name = "TIME", value_parser = length_of_silence)]
        time: Duration,
        /// Only in this zone
        #[arg(long, value_name = "NAME")]
        zone: Option<String>,
        #[command(flatten)]
        namespace: NamespaceArg,
        /// Only in this mesh
        #[arg(short, long, value_name = "NAME")]
        mesh: Option<String>,
        /// A note for the others
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// End a silence early
    Unsilence {
        /// The silence's id
        id: String,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
    /// Send a test notification to each receiver
    Test {
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        access: ConnectionArgs,
    },
}

impl AlarmsArgs {
    /// Returns the flags that select the control plane. `early_mesh` is a `--mesh` before the subcommand.
    pub fn access(&mut self, early_mesh: Option<String>) -> &mut ConnectionArgs {
        match &mut self.action {
            Some(Action::Ack { access, .. } | Action::Unack { access, .. } | Action::Test { access, .. }) => access,
            Some(Action::Unsilence { access, .. }) => access,
            Some(Action::Silence { access, mesh, .. }) => {
                *mesh = mesh.take().or(early_mesh);
                access
            }
            None => &mut self.access,
            Some(Action::Accept(accept)) => &mut accept.place.access,
        }
    }

    /// Whether the command only lists the alarms.
    pub(crate) fn only_shows(&self) -> bool {
        self.action.is_none()
    }

    pub fn run(&self) -> Result<()> {
        let (answer, output) = match &self.action {
            Some(Action::Accept(accept)) => return accept.run(),
            None => return list(&self.access, self.all, self.output),
            Some(Action::Test { output, access }) => return test(access, *output),
            Some(Action::Silence {
                name,
                time,
                zone,
                namespace,
                mesh,
                comment,
                output,
                access,
            }) => {
                let name = namespace.qualify_optional(name.as_deref())?;
                let request = json!({"name": name, "zone": zone, "mesh": mesh, "seconds": time.as_secs(), "comment": comment});
                let silence = post(access, "_silences", Some(&request))?;
                return match output.is_data() {
                    true => output.print(&silence),
                    false => print(&describe(&typed(&silence)?)),
                };
            }
            Some(Action::Unsilence { id, output, access }) => {
                let ended: AlarmSilence = typed(&send(access, Method::DELETE, &format!("_silences/{}", part(id)), None)?)?;
                note(&line(&format!("The silence of {ended} has ended.")));
                return output.print_result(&json!(ended));
            }
            Some(Action::Ack {
                id,
                comment,
                output,
                access,
            }) => {
                let request = json!({"comment": comment});
                (post(access, &format!("{}/_acknowledge", part(id)), Some(&request))?, output)
            }
            Some(Action::Unack { id, output, access }) => {
                let answer = post(access, &format!("{}/_unacknowledge", part(id)), None)?;
                note("The alarm is no longer acknowledged.");
                (answer, output)
            }
        };
        match output.is_data() {
            true => output.print(&answer),
            false => print(&render(&typed(&answer)?, width(), Paint::stdout())),
        }
    }
}

/// Prints the alarms. `all` includes those that have ended.
pub(super) fn list(access: &ConnectionArgs, all: bool, output: OutputArgs) -> Result<()> {
    let mut answer = read(&mut access.open()?)?;
    if let Some(items) = answer.get_mut("items").and_then(Value::as_array_mut) {
        items.retain(|alarm| all || alarm.get("ended").is_none());
    }
    if output.is_data() {
        return output.print(&answer);
    }
    let list: AlarmList = typed(&answer)?;
    print(&Vec::from_iter(list.items.iter().map(|alarm| render(alarm, width(), Paint::stdout()))).join("\n"))?;
    if list.items.is_empty() {
        note(if list.missing.is_empty() {
            "There is no alarm."
        } else {
            "No alarm is known."
        });
    }
    print(&String::from_iter(list.silences.iter().map(describe)))?;
    if list.unlisted > 0 {
        warn(&format!("{} more problems are not listed", list.unlisted));
    }
    for missing in &list.missing {
        warn(&format!("zone {} may have further problems: {}", missing.zone, missing.reason));
    }
    for AlarmReceiverState { name, problem, warning } in &list.receivers {
        if let Some(warning) = warning {
            warn(warning);
        }
        if let Some(problem) = problem {
            warn(&format!("notifications do not reach {name}: {problem}"));
        }
    }
    if list.receivers.is_empty() {
        warn(NO_RECEIVER);
    }
    Ok(())
}

fn length_of_silence(text: &str) -> std::result::Result<Duration, String> {
    let time = Some(duration(text)?).filter(|time| (1..=MAX_SILENCE_SECONDS).contains(&time.as_secs()));
    time.ok_or_else(|| "a silence lasts from 1s to 7d".to_owned())
}

fn read(client: &mut BlockingClient) -> Result<Value> {
    let absent = "only a global control plane has this list; `ursactl check` shows what is wrong here";
    client.find("/alarms")?.ok_or_else(|| Error::failed(absent))
}

fn post(access: &ConnectionArgs, path: &str, body: Option<&Value>) -> Result<Value> {
    send(access, Method::POST, path, body)
}

fn send(access: &ConnectionArgs, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
    let mut client = access.open()?;
    match client.call(method, &format!("/alarms/{path}"), body) {
        Ok(answer) => Ok(answer.body),
        // Tell an unknown alarm from a control plane that has no such route.
        Err(error) if matches!(error.exit(), FailureExitCode::NotFound) => read(&mut client).and(Err(error)),
        Err(error) => Err(error),
    }
}

fn test(access: &ConnectionArgs, output: OutputArgs) -> Result<()> {
    let answer = post(access, "_test", None)?;
    output.reserve_stdout();
    output.print_result(&answer)?;
    let NotificationTest { receivers } = typed(&answer)?;
    if receivers.is_empty() {
        return Err(Error::failed(NO_RECEIVER));
    }
    for AlarmReceiverState { name, problem, warning } in &receivers {
        let finding = match (problem, warning) {
            (None, None) => CheckFinding::ok(format!("{name} has accepted the test")),
            (None, Some(warning)) => CheckFinding::new(CheckStatus::Warning, format!("{name} has accepted the test. {warning}"), ""),
            (Some(problem), _) => CheckFinding::new(CheckStatus::Failed, format!("{name}: {problem}"), ""),
        };
        print(&report::render(&finding, width(), Paint::stdout()))?;
    }
    match receivers.iter().all(|receiver| receiver.problem.is_none()) {
        true => Ok(()),
        false => Err(Error::failed("the test did not reach every receiver")),
    }
}

fn labelled(label: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{label}{text}") }
}

fn describe(silence: &AlarmSilence) -> String {
    let AlarmSilence {
        id, until, by, comment, ..
    } = silence;
    let text = format!(
        "silence of {silence} until {until}{}{}",
        labelled(", by ", by),
        labelled(": ", comment)
    );
    format!("{}  {}\n", line(id), line(&text))
}

/// Formats an alarm: a line with its id and state, and its texts below. `width` is the terminal's width, if the text must fit.
fn render(alarm: &OnCallAlarm, width: Option<usize>, paint: Paint) -> String {
    let about = &alarm.description;
    let (colour, state) = match (alarm.state, about.severity) {
        (AlarmState::Firing, AlarmSeverity::Critical) => (Colour::Red, "critical"),
        (AlarmState::Firing, AlarmSeverity::Warning) => (Colour::Yellow, "warning"),
        (AlarmState::Recovering, _) => (Colour::Yellow, "recovering"),
        (AlarmState::Unknown, _) => (Colour::Faint, "unknown"),
        (AlarmState::Resolved, _) if alarm.assessment.as_ref().is_some_and(|ending| !ending.is_good()) => {
            (Colour::Faint, "closed without evidence")
        }
        (AlarmState::Resolved, _) => (Colour::Green, "resolved"),
    };
    let ago = |label: &str, time: Option<&String>| time.map(|time| format!("{label} {} ago", age(time))).unwrap_or_default();
    let facts = [
        labelled(", in mesh ", if about.mesh == "default" { "" } else { &about.mesh }),
        ago(", began", alarm.since.as_ref()),
        ago(", got worse", alarm.escalated.as_ref()),
        labelled(", under silence ", alarm.silence.as_deref().unwrap_or_default()),
        ago(", ended", alarm.ended.as_ref()),
        labelled(", sent to ", &alarm.notified.join(", ")),
    ];
    let mut out = format!("{}  {}{}\n", line(&alarm.id), paint.paint(colour, state), line(&facts.concat()));
    let mut texts = vec![about.summary.clone(), about.reason.clone()];
    texts.extend(alarm.assessment.as_ref().map(|evidence| format!("Evidence: {evidence}")));
    texts.extend(alarm.ended.is_none().then(|| labelled("-> ", &about.advice)));
    if let Some(one) = &alarm.acknowledged {
        texts.push(ago("Acknowledged", Some(&one.at)) + &labelled(" by ", &one.by) + &labelled(": ", &one.comment));
    }
    let room = width.map_or(usize::MAX, |width| width.saturating_sub(2).max(40));
    for row in texts
        .iter()
        .filter(|text| !text.is_empty())
        .flat_map(|text| wrap(&line(text), room))
    {
        out += &format!("  {row}\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_shows_its_cause_with_control_characters_escaped() {
        let alarm = json!({
            "id": "0a1b", "state": "firing", "severity": "critical", "mesh": "shop", "notified": ["chat", "pager"],
            "summary": "Calls to pay fail", "reason": "/a\u{1b}[2J\nb", "advice": "Read its log",
        });
        assert_eq!(
            render(&typed(&alarm).unwrap(), None, Paint(false)),
            "0a1b  critical, in mesh shop, sent to chat, pager\n  Calls to pay fail\n  /a\\u{1b}[2J b\n  -> Read its log\n"
        );
    }
}
