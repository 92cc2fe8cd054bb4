//! Evaluates the templates of `get -o jsonpath`. Does no I/O.
//!
//! The language is kubectl's, not RFC 9535: it has `range`, text, `\.` in names and paths in quotes, and orders a union by selector. So a
//! library for the RFC does not fit. Source: `util/jsonpath/{parser,jsonpath}.go` in <https://github.com/kubernetes/client-go>.
use std::cmp::Ordering;

use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};

mod parse;
#[cfg(test)]
mod tests;

/// Maximum size of a template, in bytes.
pub(crate) const MAX_TEMPLATE: u64 = 64 * 1024;
/// Maximum number of values that one evaluation visits. Unions and nested ranges can multiply them without end.
const MAX_VISITS: usize = 50_000_000;
/// Maximum size of the output of one evaluation, in bytes.
const MAX_OUTPUT: usize = 256 * 1024 * 1024;

/// A parsed template, such as `{range .items[*]}{.name}{"\n"}{end}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template {
    parts: Vec<Part>,
    /// Whether the results of each expression are printed as a JSON array.
    as_json: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Print(Vec<Step>),
    /// Repeats the parts for each result of the steps.
    Range(Vec<Step>, Vec<Part>),
}

/// One step of an expression. It maps each value to any number of values.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Literal(Value),
    Field(String),
    /// `['a.b']`, split at its dots. It means the key `a.b` if that exists, and otherwise the path `.a.b`.
    QuotedField(Vec<String>),
    Children,
    /// `..`: a value, and all objects and lists in it.
    Descendants,
    Index(isize),
    /// `[start:end:stride]`. The stride is at least 1.
    Slice(Option<isize>, Option<isize>, usize),
    Union(Vec<Step>),
    /// Selects the items of a list for which the steps have a result that passes the comparison.
    Filter(Vec<Step>, Option<Comparison>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Comparison {
    /// The orderings that pass, such as `Less` and `Equal` for `<=`.
    passing: &'static [Ordering],
    right: Vec<Step>,
}

impl Template {
    /// Fills the template from `data`. A missing field prints nothing, but an index outside of its list is an error.
    pub(crate) fn render(&self, data: &Value) -> Result<String> {
        self.render_within(data, MAX_VISITS, MAX_OUTPUT)
    }

    fn render_within(&self, data: &Value, visits_left: usize, max_output: usize) -> Result<String> {
        let mut evaluation = Evaluation {
            out: String::new(),
            as_json: self.as_json,
            visits_left,
            max_output,
        };
        evaluation.print(&self.parts, data).map_err(|error| error.about("jsonpath"))?;
        Ok(evaluation.out)
    }
}

struct Evaluation {
    out: String,
    as_json: bool,
    visits_left: usize,
    max_output: usize,
}

impl Evaluation {
    fn print(&mut self, parts: &[Part], current: &Value) -> Result<()> {
        for part in parts {
            let (Part::Print(steps) | Part::Range(steps, _)) = part;
            let values = self.select(steps, current)?;
            match part {
                Part::Range(_, body) => values.iter().try_for_each(|value| self.print(body, value))?,
                Part::Print(_) => self.write(&values)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, values: &[&Value]) -> Result<()> {
        let (open, separator, close) = if self.as_json { ("[", ",", "]\n") } else { ("", " ", "") };
        self.out += open;
        for (number, value) in values.iter().enumerate() {
            self.out += if number == 0 { "" } else { separator };
            match value {
                Value::String(text) if !self.as_json => self.out += text,
                value => self.out += &value.to_string(),
            }
            if self.out.len() > self.max_output {
                return Err(Error::failed(format!("the output exceeds {} MiB", self.max_output >> 20)));
            }
        }
        self.out += close;
        Ok(())
    }

    fn count_visits(&mut self, count: usize) -> Result<()> {
        self.visits_left = self.visits_left.saturating_sub(count);
        if self.visits_left == 0 {
            return Err(Error::failed(
                "the template visits too many values: simplify it, or select fewer resources",
            ));
        }
        Ok(())
    }

    fn select<'a>(&mut self, steps: &'a [Step], current: &'a Value) -> Result<Vec<&'a Value>> {
        self.count_visits(1 + steps.len())?;
        steps.iter().try_fold(vec![current], |values, step| self.apply(step, &values))
    }

    fn apply<'a>(&mut self, step: &'a Step, values: &[&'a Value]) -> Result<Vec<&'a Value>> {
        let mut found = Vec::new();
        for &value in values {
            let before = found.len();
            match (step, value) {
                // A union takes all values at once, because its results are ordered by selector.
                (Step::Union(selectors), _) => {
                    let results = selectors.iter().map(|selector| self.apply(selector, values));
                    return Ok(results.collect::<Result<Vec<_>>>()?.concat());
                }
                (Step::Literal(literal), _) => found.push(literal),
                (Step::Field(name), _) => found.extend(value.get(name)),
                (Step::QuotedField(names), _) => {
                    let nested = || names.iter().try_fold(value, |value, name| value.get(name));
                    found.extend(value.get(names.join(".")).or_else(nested));
                }
                (Step::Children, _) => found.extend(children(value)),
                (Step::Descendants, _) => descend(value, &mut found),
                (Step::Index(index), Value::Array(items)) => {
                    let item = position(*index, items).and_then(|at| items.get(at));
                    found.push(
                        item.ok_or_else(|| Error::failed(format!("index {index} is out of bounds: the list's length is {}", items.len())))?,
                    );
                }
                (Step::Slice(start, end, stride), Value::Array(items)) => {
                    let at = |index| position(index, items).unwrap_or(0);
                    found.extend(
                        items
                            .iter()
                            .take(end.map_or(items.len(), at))
                            .skip(start.map_or(0, at))
                            .step_by(*stride),
                    );
                }
                (Step::Filter(left, comparison), Value::Array(items)) => {
                    for item in items {
                        found.extend(self.passes(item, left, comparison.as_ref())?.then_some(item));
                    }
                }
                (_, Value::Null) => {}
                (Step::Index(_) | Step::Slice(..) | Step::Filter(..), _) => {
                    return Err(Error::failed("an index, a slice or a filter needs a list"));
                }
            }
            self.count_visits(1 + found.len() - before)?;
        }
        Ok(found)
    }

    fn passes(&mut self, item: &Value, left: &[Step], comparison: Option<&Comparison>) -> Result<bool> {
        let Some(Comparison { passing, right }) = comparison else {
            // An index outside of its list does not exist. If the error was the limit of visits, the caller's next count fails too.
            return Ok(self.select(left, item).is_ok_and(|found| !found.is_empty()));
        };
        let ordering = match (self.select(left, item)?.as_slice(), self.select(right, item)?.as_slice()) {
            ([] | [Value::Null], _) | (_, [] | [Value::Null]) => return Ok(false),
            ([Value::String(left)], [Value::String(right)]) => left.cmp(right),
            ([Value::Bool(left)], [Value::Bool(right)]) => left.cmp(right),
            ([Value::Number(left)], [Value::Number(right)]) => match left.as_i128().zip(right.as_i128()) {
                Some((left, right)) => left.cmp(&right),
                None => left.as_f64().partial_cmp(&right.as_f64()).unwrap_or(Ordering::Equal),
            },
            ([_], [_]) => {
                return Err(Error::failed(
                    "a filter compares only two strings, two numbers or two booleans: check its quotes",
                ));
            }
            _ => return Err(Error::failed("a filter compares only one value on each side")),
        };
        Ok(passing.contains(&ordering))
    }
}

/// Resolves an index, which counts from the end if it is negative. Returns `None` if it lies before the first item.
fn position(index: isize, items: &[Value]) -> Option<usize> {
    usize::try_from(index).ok().or_else(|| items.len().checked_add_signed(index))
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    fields.chain(value.as_array().into_iter().flatten())
}

fn descend<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    if value.is_object() || value.is_array() {
        found.push(value);
        children(value).for_each(|child| descend(child, found));
    }
}
