//! Parses a JSONPath template.
use std::cmp::Ordering::{self, Equal, Greater, Less};

use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};

use super::{Comparison, MAX_TEMPLATE, Part, Step, Template};
use crate::text::cut;

/// Maximum nesting of ranges and filters.
const MAX_DEPTH: usize = 32;
/// The characters that end a field's name, as white space does.
const DELIMITERS: &str = ".,[]{}()$@=!<>'\"";
/// The comparisons of a filter. An operator comes before its prefixes.
const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Equal]),
    ("!=", &[Less, Greater]),
    ("<=", &[Less, Equal]),
    (">=", &[Greater, Equal]),
    ("<", &[Less]),
    (">", &[Greater]),
];

impl Template {
    /// Parses a template. With `as_json`, it prints the results of each expression as a JSON array.
    pub(crate) fn parse(text: &str, as_json: bool) -> Result<Self> {
        if text.len() as u64 > MAX_TEMPLATE {
            return Err(Error::usage(format!("the template exceeds {} KiB", MAX_TEMPLATE / 1024)));
        }
        let parts = Parser { rest: text }.parts(0)?;
        Ok(Self { parts, as_json })
    }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn expected(&self, what: &str) -> Error {
        Error::usage(match self.rest {
            "" => format!("expected {what} at the end of the template"),
            rest => format!("expected {what} at `{}`", cut(rest, 30)),
        })
    }

    /// Skips white space, and then `token` if it follows. Returns whether it did.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if self.accept(token) {
            Ok(())
        } else {
            Err(self.expected(&format!("`{token}`")))
        }
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(|c| !belongs(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn take_if(&mut self, belongs: impl Fn(char) -> bool) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next().filter(|next| belongs(*next))?;
        self.rest = characters.as_str();
        Some(next)
    }

    /// Parses up to the `{end}` of the current range. As in kubectl, the end of the template ends a range too.
    fn parts(&mut self, depth: usize) -> Result<Vec<Part>> {
        let mut parts = Vec::new();
        loop {
            let text = self.take_while(|c| c != '{');
            if !text.is_empty() {
                parts.push(Part::Print(vec![Step::Literal(text.into())]));
            }
            if !self.accept("{") {
                return Ok(parts);
            }
            if self.accept("end") {
                self.require("}")?;
                return if depth > 0 {
                    Ok(parts)
                } else {
                    Err(Error::usage("{end} has no {range}"))
                };
            }
            let is_range = self.accept("range");
            let steps = self.expression(depth)?;
            self.require("}")?;
            parts.push(match is_range {
                true => Part::Range(steps, self.parts(depth + 1)?),
                false => Part::Print(steps),
            });
        }
    }

    fn expression(&mut self, depth: usize) -> Result<Vec<Step>> {
        if depth > MAX_DEPTH {
            return Err(Error::usage(format!("ranges and filters are nested more than {MAX_DEPTH} deep")));
        }
        // As in kubectl, both signs mean the current value, and are optional.
        if !self.accept("@") && !self.accept("$") && !self.rest.starts_with(['.', '[', '}']) {
            return Ok(vec![Step::Literal(self.literal()?)]);
        }
        let mut steps = Vec::new();
        loop {
            // As in kubectl, empty brackets select the first item.
            if self.accept("[]") {
                steps.push(Step::Union(vec![Step::Index(0)]));
                continue;
            }
            if self.accept("[") {
                let mut selectors = vec![self.selector(depth)?];
                while self.accept(",") {
                    selectors.push(self.selector(depth)?);
                }
                self.require("]")?;
                steps.push(Step::Union(selectors));
                continue;
            }
            if self.accept("..") {
                steps.push(Step::Descendants);
            } else if !self.accept(".") {
                return Ok(steps);
            }
            match self.name(|c| c.is_whitespace() || DELIMITERS.contains(c)).as_str() {
                "" => {}
                "*" => steps.push(Step::Children),
                name => steps.push(Step::Field(name.to_owned())),
            }
        }
    }

    /// Parses a field's name, in which a backslash escapes the next character.
    fn name(&mut self, ends: impl Fn(char) -> bool) -> String {
        let mut name = String::new();
        while let Some(next) = self.take_if(|c| !ends(c)) {
            name.extend(if next == '\\' { self.take_if(|_| true) } else { Some(next) });
        }
        name
    }

    fn literal(&mut self) -> Result<Value> {
        let Some(quote) = self.take_if(is_quote) else {
            let error = self.expected("a path such as .name, a text in quotes, a number, true or false");
            let word = self.take_while(|c| c.is_alphanumeric() || "+-.".contains(c));
            return word
                .trim_start_matches('+')
                .parse::<Value>()
                .ok()
                .filter(|value| !value.is_null())
                .ok_or(error);
        };
        let mut text = String::new();
        loop {
            match self.take_if(|_| true).ok_or_else(|| self.expected("a closing quote"))? {
                '\\' => text.push(self.escape().ok_or_else(|| self.expected("an escape such as \\n"))?),
                next if next == quote => return Ok(text.into()),
                next => text.push(next),
            }
        }
    }

    /// Parses what follows a backslash in a text, as Go does.
    fn escape(&mut self) -> Option<char> {
        let mut simple = "abfnrtv\\'\"".chars().zip("\x07\x08\x0c\n\r\t\x0b\\'\"".chars());
        if let Some((_, meaning)) = simple.find(|(letter, _)| self.take_if(|c| c == *letter).is_some()) {
            return Some(meaning);
        }
        let (length, radix) = match self.take_if(|c| "xuU".contains(c)) {
            Some('x') => (2, 16),
            Some('u') => (4, 16),
            Some(_) => (8, 16),
            None => (3, 8),
        };
        let (digits, rest) = self.rest.split_at_checked(length)?;
        let character = char::from_u32(u32::from_str_radix(digits, radix).ok()?)?;
        self.rest = rest;
        Some(character)
    }

    /// Parses one of the comma-separated items between square brackets.
    fn selector(&mut self, depth: usize) -> Result<Step> {
        if self.accept("*") {
            return Ok(Step::Children);
        }
        if self.accept("?(") {
            return self.filter(depth + 1);
        }
        if let Some(quote) = self.take_if(is_quote) {
            let ends = |c| c == '.' || c == quote;
            let mut names = vec![self.name(ends)];
            while self.accept(".") {
                names.push(self.name(ends));
            }
            self.require(&quote.to_string())?;
            return Ok(Step::QuotedField(names));
        }
        let start = self.integer()?;
        if !self.accept(":") {
            return start
                .map(Step::Index)
                .ok_or_else(|| self.expected("an index, a slice, *, a name in quotes or ?(FILTER)"));
        }
        let end = self.integer()?;
        let stride = if self.accept(":") { self.integer()? } else { None };
        match stride.unwrap_or(1) {
            stride @ 1.. => Ok(Step::Slice(start, end, stride.unsigned_abs())),
            _ => Err(Error::usage("the step of a slice must be at least 1")),
        }
    }

    fn integer(&mut self) -> Result<Option<isize>> {
        self.rest = self.rest.trim_start();
        match self.take_while(|c| c.is_ascii_digit() || c == '-') {
            "" => Ok(None),
            digits => digits
                .parse()
                .map(Some)
                .map_err(|_| Error::usage(format!("{} is not an index", cut(digits, 30)))),
        }
    }

    fn filter(&mut self, depth: usize) -> Result<Step> {
        let left = self.expression(depth)?;
        if self.accept(")") {
            return Ok(Step::Filter(left, None));
        }
        let operator = OPERATORS.into_iter().find(|(sign, _)| self.accept(sign));
        let (_, passing) = operator.ok_or_else(|| self.expected("==, !=, <, <=, >, >= or `)`"))?;
        let right = self.expression(depth)?;
        self.require(")")?;
        Ok(Step::Filter(left, Some(Comparison { passing, right })))
    }
}

fn is_quote(character: char) -> bool {
    matches!(character, '"' | '\'')
}
