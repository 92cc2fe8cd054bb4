//! `ursactl tap` prints the single calls to a service while they happen. [`watch`] also feeds `ursactl traffic --by`.
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use clap::Args;
use ursa_ctl_client::client::typed;
use ursa_ctl_client::error::Result;
use ursa_model::Timestamp;
use ursa_runtime::lease::Deadline;
use ursa_traffic::edge::split_name;
use ursa_traffic::tap::{CallResult, TapUpdate, TappedCall};

use crate::access::MeshArgs;
use crate::kinds::part;
use crate::namespace::{NamespaceArg, SERVICES, require_one_namespace};
use crate::output::OutputArgs;
use crate::terminal::{Colour, Paint, line, note, print};
use crate::wait::duration;

#[derive(Args, Clone, Debug)]
pub struct TapArgs {
    /// The called service: [ZONE/]NAME[.NAMESPACE][:PORT]. The tap shows all its zones and ports
    #[arg(value_name = "SERVICE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    service: String,
    #[command(flatten)]
    filter: CallFilter,
    /// End after this many calls. `-n NUMBER` sets it too
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    namespace: NamespaceArg,
    #[command(flatten)]
    pub place: MeshArgs,
}

/// The flags that choose the calls of a tap.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CallFilter {
    /// Only calls from this workload or proxy
    #[arg(long, value_name = "CALLER")]
    from: Option<String>,
    /// Only requests whose path begins so
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
    /// Only failed and refused calls
    #[arg(long)]
    failed: bool,
    /// End after this time, such as 30s
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    pub(super) time: Option<Duration>,
}

/// Taps a service, and passes each update to `show`, until that breaks or the time is over. `more` has further query parameters.
pub(super) fn watch(
    place: &MeshArgs,
    service: &str,
    filter: &CallFilter,
    more: &str,
    mut show: impl FnMut(TapUpdate) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let (mut client, mesh) = place.open()?;
    let [zone, service, port] = split_name(service);
    require_one_namespace(&mut client, &mesh, service, &[SERVICES])?;
    if !(zone.is_empty() && port.is_empty()) {
        note(&line(&format!("A tap shows the calls to all zones and ports of {service}.")));
    }
    let mut path = format!(
        "/meshes/{}/_tap/{}?follow=true&failed={}{more}",
        part(&mesh),
        part(service),
        filter.failed
    );
    for (name, value) in [("from", &filter.from), ("path", &filter.path)] {
        path.extend(value.iter().map(|value| format!("&{name}={}", part(value))));
    }
    let (end, mut told) = (filter.time.map(Deadline::after), BTreeSet::new());
    client.follow_until(&path, end, |update| {
        let Some(update) = update else {
            note("The tap was interrupted. Calls are missing until it has started again.");
            told.clear();
            return Ok(ControlFlow::Continue(()));
        };
        let update: TapUpdate = typed(update)?;
        let state = match update.proxies {
            0 => format!("No proxy that may call {service} can be tapped at the moment."),
            _ => format!("Tapping the callers of {service}."),
        };
        for over in told.extract_if(.., |text: &String| *text != state && !update.notes.contains(text)) {
            note(&format!("No longer true: {over}"));
        }
        for text in [&state]
            .into_iter()
            .chain(&update.notes)
            .filter(|text| told.insert((*text).clone()))
        {
            note(text);
        }
        show(update)
    })
}

impl TapArgs {
    pub fn run(&self) -> Result<()> {
        let (mut count, mut columns) = (0, Columns([20; 2]));
        watch(&self.place, &self.namespace.qualify(&self.service), &self.filter, "", |update| {
            columns.widen(&update.calls);
            for call in &update.calls {
                if self.output.is_data() {
                    self.output.print_record(&serde_json::json!(call))?;
                } else {
                    let head = if count == 0 { columns.head() } else { String::new() };
                    print(&(head + &columns.row(call, Paint::stdout())))?;
                }
                count += 1;
                if Some(count) == self.limit {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if count == 0 {
            note("The tap has seen no such call.");
        }
        Ok(())
    }
}

/// The widths of the columns of caller and instance. They only grow, because rows are printed as they come.
struct Columns([usize; 2]);

fn ends(call: &TappedCall) -> [String; 2] {
    let instance = if call.instance.is_empty() { "-" } else { &call.instance };
    [line(&format!("{} in {}", call.proxy, call.from.zone)), line(instance)]
}

impl Columns {
    fn widen(&mut self, calls: &[TappedCall]) {
        for [from, to] in calls.iter().map(ends) {
            self.0 = [self.0[0].max(from.len().min(60)), self.0[1].max(to.len().min(60))];
        }
    }

    fn aligned(&self, [time, from, to, status, took, call]: [&str; 6]) -> String {
        let [first, second] = self.0;
        format!("{time:12}  {from:first$}  {to:second$}  {status:7}  {took:>8}  {call}")
    }

    fn head(&self) -> String {
        self.aligned(["START (UTC)", "CALLER", "INSTANCE", "STATUS", "DURATION", "CALL"]) + "\n"
    }

    fn row(&self, call: &TappedCall, paint: Paint) -> String {
        let time = format!(
            "{}.{:03}",
            Timestamp(call.start_ms).rfc3339().get(11..19).unwrap_or_default(),
            call.start_ms % 1000
        );
        let status = match (call.grpc_status, call.status) {
            (Some(status), Some(200)) => format!("grpc {status}"),
            (_, status) => status.map_or_else(|| "-".to_owned(), |status| status.to_string()),
        };
        let mut what = match call.method.is_empty() {
            true => format!("TCP, {} B sent, {} B received", call.sent_bytes, call.received_bytes),
            false => format!("{} {}", call.method, call.path),
        };
        what.extend((call.retries > 0).then(|| format!("  ({} attempts)", call.retries.saturating_add(1))));
        what.extend((!call.reason.is_empty()).then(|| format!("  -> {}", call.reason)));
        let [from, to] = ends(call);
        let text = self.aligned([&time, &from, &to, &status, &format!("{}ms", call.duration_ms), &line(&what)]);
        match call.result {
            CallResult::Ok => text + "\n",
            CallResult::Refused => paint.paint(Colour::Yellow, &text) + "\n",
            CallResult::Failed => paint.paint(Colour::Red, &text) + "\n",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tapped_path_has_control_characters_escaped() {
        let call = TappedCall {
            method: "GET".to_owned(),
            path: "/\u{1b}[2J\u{9b}\u{202e}\nx".to_owned(),
            ..TappedCall::default()
        };
        let row = Columns([1, 1]).row(&call, Paint(false));
        assert!(row.ends_with("GET /\\u{1b}[2J\\u{9b}\\u{202e} x\n"), "{row}");
    }
}
