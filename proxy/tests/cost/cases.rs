//! Reads the tables of requests. A case looks like this, and only its first line is required:
//!
//! ```text
//! OPERATION constant|linear STATUS METHOD TARGET
//!     > header: value
//!     a line of the body
//!     = text that the response must contain
//! ```
//!
//! `${name}` is a variable of `data`. If it has several values, the case sends a request for each.

use std::fmt;

use crate::cluster::Response;
use crate::data::Variables;

#[derive(Clone, Copy, Debug)]
pub enum Growth {
    Constant,
    Linear,
}

pub struct Case {
    pub operation: String,
    pub growth: Growth,
    pub status: u16,
    request: String,
    expected: Vec<String>,
}

pub fn read(file: &str) -> Vec<Case> {
    let text = std::fs::read_to_string(format!("tests/cost/{file}")).unwrap();
    let mut cases: Vec<Case> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(expected) = line.strip_prefix("    = ") {
            cases.last_mut().unwrap().expected.push(expected.into());
        } else if let Some(continued) = line.strip_prefix("    ") {
            cases.last_mut().unwrap().request.extend(["\n", continued]);
        } else {
            cases.push(Case::parse(line).unwrap_or_else(|| panic!("{file}: invalid case: {line}")));
        }
    }
    cases
}

impl Case {
    fn parse(line: &str) -> Option<Case> {
        let mut words = line.splitn(4, ' ');
        Some(Case {
            operation: words.next()?.into(),
            growth: match words.next()? {
                "constant" => Growth::Constant,
                "linear" => Growth::Linear,
                _ => return None,
            },
            status: words.next()?.parse().ok()?,
            request: words.next()?.into(),
            expected: Vec::new(),
        })
    }

    pub fn requests(&self, variables: &Variables) -> Vec<String> {
        let mut requests = vec![self.request.clone()];
        for rest in self.request.split("${").skip(1) {
            let (name, _) = rest.split_once('}').unwrap();
            let values = variables.get(name).unwrap_or_else(|| panic!("{self}: no variable {name}"));
            let pattern = format!("${{{name}}}");
            for request in std::mem::take(&mut requests) {
                requests.extend(values.iter().map(|value| request.replacen(&pattern, value, 1)));
            }
        }
        requests
    }

    pub fn check(&self, response: &Response) -> Result<(), String> {
        let Response { status, body, .. } = response;
        // DeleteObjects reports errors with the status 200.
        let has_failed = *status != self.status || (*status == 200 && body.contains("<Error>"));
        if has_failed || !self.expected.iter().all(|text| body.contains(text.as_str())) {
            return Err(format!(
                "expected {} with {:?}, got {status} {body:.500}",
                self.status, self.expected
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?}) {}", self.operation, self.growth, self.request.lines().next().unwrap())
    }
}
