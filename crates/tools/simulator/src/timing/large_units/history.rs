//! What the queue's clients have seen, and the laws that it must obey.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::show;

/// Each job fills a page, so that the trees soon have enough levels to be streamed.
pub(super) const JOB_BYTES: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Job(pub(super) usize);

impl Job {
    /// Some jobs never are, so a take changes the sorted set instead of deleting it.
    pub(super) fn is_due(self) -> bool {
        self.0 % 5 != 4
    }

    pub(super) fn member(self) -> String {
        format!("{:x<JOB_BYTES$}", self.0)
    }

    fn parse(member: &str) -> Result<Job> {
        let digits = member.split('x').next().unwrap_or_default();
        match digits.parse().map(Job) {
            Ok(job) if job.member() == member => Ok(job),
            _ => bail!("this is no job: {member}"),
        }
    }

    pub(super) fn parse_all(reply: &Reply) -> Result<Vec<Job>> {
        let members = reply.elements().iter();
        members.map(|member| Job::parse(&show(member))).collect()
    }
}

/// What a client knows about its write.
pub(super) enum Outcome {
    Acknowledged { at: Duration, returned: Vec<Job> },
    Refused(String),
    Unknown,
}

impl Outcome {
    /// Checks that a reading may show the write, or may lack it.
    fn check(&self, is_shown: bool, reading: &Reading) -> Result<()> {
        match self {
            Outcome::Acknowledged { at, .. } => {
                ensure!(is_shown || *at >= reading.began, "it is lost");
            }
            Outcome::Refused(error) => ensure!(!is_shown, "it has had an effect despite {error}"),
            Outcome::Unknown => {}
        }
        Ok(())
    }
}

/// What one run of the script has appended to the list.
#[derive(Debug, PartialEq, Eq)]
struct Take {
    number: usize,
    jobs: Vec<Job>,
}

/// The sorted set and the list, as one transaction has read them.
pub(super) struct Reading {
    began: Duration,
    waiting: Vec<Job>,
    takes: Vec<Take>,
}

impl Reading {
    pub(super) fn parse(began: Duration, reply: &Reply) -> Result<Reading> {
        let [waiting @ Reply::Array(_), Reply::Array(taken)] = reply.elements() else {
            bail!("EXEC gave {:.300}", show(reply));
        };

        let mut takes = Vec::new();
        for element in taken.iter().map(show) {
            if let Some(number) = element.strip_prefix("take ") {
                takes.push(Take {
                    number: number.parse()?,
                    jobs: Vec::new(),
                });
            } else {
                let take = takes.last_mut().context("the list begins with a job")?;
                take.jobs.push(Job::parse(&element)?);
            }
        }
        Ok(Reading {
            began,
            waiting: Job::parse_all(waiting)?,
            takes,
        })
    }

    fn jobs(&self) -> impl Iterator<Item = &Job> {
        let taken = self.takes.iter().flat_map(|take| &take.jobs);
        taken.chain(&self.waiting)
    }

    /// Checks that further writes can have turned this state into the last one.
    fn check_leads_to(&self, last: &Reading) -> Result<()> {
        let has_only_grown = last.takes.starts_with(&self.takes);
        ensure!(has_only_grown, "its list has changed since");

        for job in &self.waiting {
            let next_place = match last.takes.get(self.takes.len()) {
                Some(next_take) if job.is_due() => &next_take.jobs,
                _ => &last.waiting,
            };
            ensure!(next_place.contains(job), "{job:?} has gone astray since");
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct History {
    /// By the jobs' numbers.
    pub(super) adds: Vec<Outcome>,
    /// By the takes' numbers.
    pub(super) takes: Vec<Outcome>,
    pub(super) readings: Vec<Reading>,
}

impl History {
    pub(super) fn begin_add(&mut self) -> Job {
        self.adds.push(Outcome::Unknown);
        Job(self.adds.len() - 1)
    }

    pub(super) fn begin_take(&mut self) -> usize {
        self.takes.push(Outcome::Unknown);
        self.takes.len() - 1
    }

    /// Whether both a take and a reading have returned this many jobs.
    pub(super) fn has_replies_with(&self, jobs_min: usize) -> bool {
        let is_large_take = |take: &Outcome| match take {
            Outcome::Acknowledged { returned, .. } => returned.len() >= jobs_min,
            _ => false,
        };
        let is_large_reading = |reading: &Reading| reading.jobs().count() >= jobs_min;
        self.takes.iter().any(is_large_take) && self.readings.iter().any(is_large_reading)
    }

    /// `last` must have begun after all other readings have ended.
    pub(super) fn check(&self, last: &Reading) -> Result<()> {
        for reading in self.readings.iter().chain([last]) {
            let name = || format!("in the reading that began at {:?}", reading.began);
            self.check_jobs(reading).with_context(name)?;
            self.check_takes(reading).with_context(name)?;
            reading.check_leads_to(last).with_context(name)?;
        }
        Ok(())
    }

    fn check_jobs(&self, reading: &Reading) -> Result<()> {
        let mut shown = BTreeSet::new();
        for job in reading.jobs() {
            let is_new = shown.insert(job.0);
            ensure!(is_new, "{job:?} is there twice");
        }

        for (number, outcome) in self.adds.iter().enumerate() {
            let verdict = outcome.check(shown.contains(&number), reading);
            verdict.with_context(|| format!("job {number}"))?;
        }
        Ok(())
    }

    fn check_takes(&self, reading: &Reading) -> Result<()> {
        let mut shown = BTreeSet::new();
        for take in &reading.takes {
            let is_new = shown.insert(take.number);
            ensure!(is_new, "take {} has run twice", take.number);
            if let Outcome::Acknowledged { returned, .. } = &self.takes[take.number] {
                ensure!(*returned == take.jobs, "{take:?} has returned {returned:?}");
            }
        }

        for (number, outcome) in self.takes.iter().enumerate() {
            let verdict = outcome.check(shown.contains(&number), reading);
            verdict.with_context(|| format!("take {number}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jobs(numbers: &[usize]) -> Vec<Job> {
        numbers.iter().copied().map(Job).collect()
    }

    fn acknowledged(returned: &[usize]) -> Outcome {
        Outcome::Acknowledged {
            at: Duration::ZERO,
            returned: jobs(returned),
        }
    }

    fn after_one_take(taken: &[usize], waiting: &[usize]) -> Reading {
        Reading {
            began: Duration::from_secs(1),
            waiting: jobs(waiting),
            takes: vec![Take {
                number: 0,
                jobs: jobs(taken),
            }],
        }
    }

    #[test]
    fn the_check_finds_lost_repeated_and_refused_jobs_and_untrue_replies() {
        let refused = Outcome::Refused("ERR".to_owned());
        let mut history = History {
            adds: vec![acknowledged(&[]), Outcome::Unknown, refused],
            takes: vec![acknowledged(&[0])],
            readings: Vec::new(),
        };
        history.check(&after_one_take(&[0], &[])).unwrap();
        history.check(&after_one_take(&[0], &[1])).unwrap();

        let finding = |last: Reading| format!("{:#}", history.check(&last).unwrap_err());
        assert!(finding(after_one_take(&[], &[])).contains("lost"));
        assert!(finding(after_one_take(&[0], &[0])).contains("twice"));
        assert!(finding(after_one_take(&[0], &[2])).contains("despite"));
        assert!(finding(after_one_take(&[0, 1], &[])).contains("returned"));

        history.readings.push(after_one_take(&[0], &[1]));
        assert!(history.check(&after_one_take(&[0], &[])).is_err());
    }
}
