//! Makes random commands from templates, whose notation `commands.txt` explains.

use bytes::Bytes;
use cirrus_redis_commands::names;
use rand::prelude::*;

const TYPES: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

pub(super) struct Generator {
    random: StdRng,
    templates: Vec<&'static str>,
    last_id: u64,
    ttl: u64,
}

impl Generator {
    pub(super) fn new(seed: u64, lines: impl IntoIterator<Item = &'static str>) -> Generator {
        let templates = lines.into_iter().filter(|line| !line.starts_with('#'));
        Generator {
            random: StdRng::seed_from_u64(seed),
            templates: templates.collect(),
            last_id: 0,
            ttl: 0,
        }
    }

    /// Returns one of a few scripts that run their arguments as a command.
    fn script(&mut self) -> String {
        let number = self.pick("1|2|3|4");
        format!("return {{{number}, redis.pcall(unpack(ARGV))}}")
    }

    fn pick(&mut self, choices: &str) -> String {
        choices
            .split('|')
            .choose(&mut self.random)
            .expect("a split has at least one part")
            .to_owned()
    }

    fn word(&mut self, word: &str) -> String {
        let kind = word.strip_prefix('$').unwrap_or_default();
        let is_odd = self.random.random_bool(0.1);
        match kind {
            "" => word.to_owned(),
            _ if TYPES.contains(&kind) && !self.random.random_bool(0.03) => {
                kind.to_owned() + &self.pick("1|1|2|3")
            }
            // Long elements fill several pages.
            "value" | "member" if self.random.random_bool(0.3) => {
                self.pick("p|q|r|s|t|u|v|w|y|z").repeat(400)
            }
            "value" | "member" => self.pick("a|b|c|ab|1|2|3|10|-7|é|"),
            "integer" => self.pick("1|-1|5|0|01|1.5|9223372036854775807|-9223372036854775808"),
            "index" => self.pick("0|0|1|2|5|13|100|-1|-1|-2|-5|-100"),
            "count" => self.pick("0|1|1|2|3|5|-1"),
            "quarter" => self.pick("0.25|-1.5|3|1e2|inf|x"),
            "score" => self.pick(if is_odd {
                "inf|-inf|nan|1e300|7000000000000001|1e-7"
            } else {
                "0|1|2|2.5|-3|0.1|10"
            }),
            "bound" => self.pick("|(") + &self.pick("-inf|+inf|0|1|2|2.5|-3|10"),
            "name" => self.pick("-|+|[a|(a|[c|(ab|[2|(s|[|b"),
            "bits" => self.pick("u1|u4|i5|u8|i16|u63|i64|u64"),
            "glob" => self.pick("*|a*|*1|?|[a-l]*|*[^1]|s*t?|\\a|[a"),
            "group" => self.pick("g|g|h"),
            "consumer" => self.pick("ada|bob"),
            "channel" => self.pick("a|ab|b|c1"),
            "script" => self.script(),
            "sha1" => names::sha1_hex(self.script().as_bytes()),
            "timeout" => self.pick("0|1.5|1|-1"),
            "longitude" => self.random.random_range(-181.0..181.0).to_string(),
            "latitude" => self.random.random_range(-60.0..60.0).to_string(),
            "moment" | "ttl" if is_odd => self.pick("0|-1"),
            "moment" => self.pick("8000000000000000|8000000000001000"),
            // No two are close, so that the clocks decide no comparison.
            "ttl" => {
                self.ttl += 10_000_019;
                self.ttl.to_string()
            }
            "next" => {
                self.last_id += 1;
                self.last_id.to_string() + &self.pick("|-0|-*|-1")
            }
            "id" => format!(
                "{}{}",
                if is_odd { "(" } else { "" },
                self.last_id.saturating_sub(self.random.random_range(0..15))
            ),
            _ => self.pick(&TYPES.join("|")) + &self.pick("1|2|3"),
        }
    }

    pub(super) fn command(&mut self) -> Vec<Bytes> {
        let template = *self
            .templates
            .choose(&mut self.random)
            .expect("there are templates");
        let mut words = Vec::new();
        for part in template.trim_start_matches('!').split(' ') {
            if !part.starts_with('?') || self.random.random_bool(0.35) {
                words.extend(
                    self.pick(part.trim_start_matches('?'))
                        .split(',')
                        .map(|word| self.word(word)),
                );
            }
        }
        let at = self.random.random_range(1..=words.len());
        match self.random.random_range(0..30) {
            _ if template.starts_with('!') => {}
            0 => words.truncate(at),
            1 => words.push("junk".to_owned()),
            2 if at < words.len() => words[at] = "junk".to_owned(),
            _ => {}
        }
        words.into_iter().map(Bytes::from).collect()
    }
}
