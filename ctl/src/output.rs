//! The flags `-o` and `--json` of the commands that print a report, and of those that write resources. [`crate::format`] has the formats
//! of resources.
use clap::{Args, ValueEnum};
use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};

use crate::format::{Format, FormatParser};
use crate::resource::{json, yaml};
use crate::terminal::{self, ignore_closed_output, print_data};

/// Output format of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ReportFormat {
    #[default]
    #[value(aliases = ["table", "wide"])]
    Text,
    Json,
    Yaml,
}

/// The flags that choose between text for people and data for programs.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORM", default_value_t)]
    output: ReportFormat,
    /// Short for `-o json`
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl OutputArgs {
    /// Converts the `-o` of `get` for a report about `what`. Fails for the formats that only lists of resources have.
    pub(crate) fn of_list(format: &Format, what: &str) -> Result<Self> {
        let output = match format {
            Format::Table | Format::Wide => ReportFormat::Text,
            Format::Json => ReportFormat::Json,
            Format::Yaml => ReportFormat::Yaml,
            Format::Name | Format::JsonPath(_) => return Err(Error::usage(format!("{what} are not resources: use -o json or -o yaml"))),
        };
        Ok(Self { output, json: false })
    }

    /// Returns the format in which `get` prints the same choice.
    pub(crate) fn format(self) -> Format {
        match self.output {
            _ if self.json => Format::Json,
            ReportFormat::Text => Format::Table,
            ReportFormat::Json => Format::Json,
            ReportFormat::Yaml => Format::Yaml,
        }
    }

    /// Whether the user asked for JSON or YAML.
    pub(crate) fn is_data(self) -> bool {
        self.format() != Format::Table
    }

    /// Prints `value` as YAML if the user asked for that, and otherwise as indented JSON.
    pub(crate) fn print(self, value: &Value) -> Result<()> {
        match self.format() {
            Format::Yaml => print_data(&yaml(value)?),
            _ => print_data(&json(value)?),
        }
    }

    /// Sends all further text to standard error, if the user asked for data. A command that also prints text calls this first.
    pub(crate) fn reserve_stdout(self) {
        if self.is_data() {
            terminal::reserve_stdout();
        }
    }

    /// Prints the result of a change, if the user asked for data. A closed output is ignored, so that the work continues.
    pub(crate) fn print_result(self, value: &Value) -> Result<()> {
        match self.is_data() {
            true => ignore_closed_output(self.print(value)),
            false => Ok(()),
        }
    }

    /// Prints a new token: alone in a line, or as the field `token`.
    pub(crate) fn print_token(self, token: &str) -> Result<()> {
        match self.is_data() {
            true => self.print(&serde_json::json!({"token": token})),
            false => terminal::print(&format!("{}\n", terminal::line(token))),
        }
    }

    /// Prints one value of a stream: a YAML document if the user asked for YAML, and otherwise one line of JSON.
    pub(crate) fn print_record(self, value: &Value) -> Result<()> {
        match self.format() {
            Format::Yaml => print_data(&format!("---\n{}", yaml(value)?)),
            _ => print_data(&format!("{value}\n")),
        }
    }
}

/// The flags with which a command that writes resources prints them, as in kubectl.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct WriteOutputArgs {
    /// Print the resources as name, yaml, json or jsonpath=TEMPLATE. The usual text then goes to standard error
    #[arg(short, long, value_name = "FORM", default_value_if("json", "true", "json"), value_parser = FormatParser, hide_possible_values = true)]
    output: Option<Format>,
    /// Short for `-o json`
    #[arg(long = "json", id = "json", conflicts_with = "output")]
    _json: bool,
}

impl WriteOutputArgs {
    /// Returns the format, if the user asked for data.
    fn format(&self) -> Option<&Format> {
        self.output
            .as_ref()
            .filter(|format| !matches!(format, Format::Table | Format::Wide))
    }

    /// Whether the user asked for data.
    pub(crate) fn is_data(&self) -> bool {
        self.format().is_some()
    }

    /// Like [`OutputArgs::reserve_stdout`].
    pub(crate) fn reserve_stdout(&self) {
        if self.is_data() {
            terminal::reserve_stdout();
        }
    }

    /// Returns the same choice for a plan. Fails for the formats that only resources have.
    pub(crate) fn of_plan(&self) -> Result<OutputArgs> {
        OutputArgs::of_list(self.format().unwrap_or(&Format::Table), "plans")
    }

    /// Prints the resources, if the user asked for data. JSON has one resource by itself, and several in `items`. A closed output is
    /// ignored, so that the work continues.
    pub(crate) fn print(&self, resources: &[Value]) -> Result<()> {
        let Some(format) = self.format() else { return Ok(()) };
        let has_several_meshes = crate::resource::are_in_several_meshes(resources);
        let text = format.render(&Vec::from_iter(resources), resources.len() == 1, has_several_meshes)?;
        ignore_closed_output(print_data(&text))
    }
}
