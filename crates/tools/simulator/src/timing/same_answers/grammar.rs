//! Generates code from small grammars.
//!
//! A rule is code in which a word such as `$key` stands for any rule of that name. Each grammar
//! also has `$literal`, a number below 100, and `$name`, the name of a user.

use crate::randomness::Dice;

/// As in `prelude.lua`.
pub(super) const USERS: u64 = 12;

/// From this depth on, each name stands for its first rule, which must lead to an end.
const DEPTH_MAX: usize = 5;

/// The names, each with its rules.
pub(super) struct Grammar(pub(super) &'static [(&'static str, &'static [&'static str])]);

impl Grammar {
    /// Replaces each name in a text with random code.
    pub(super) fn expand(&self, dice: &mut Dice, text: &str) -> String {
        self.expand_rule(dice, text, 0)
    }

    fn expand_rule(&self, dice: &mut Dice, rule: &str, depth: usize) -> String {
        let mut code = String::new();
        let mut rest = rule;
        while let Some((before, marked)) = rest.split_once('$') {
            let name_bytes = marked.bytes().take_while(u8::is_ascii_lowercase).count();
            let (name, after) = marked.split_at(name_bytes);

            code.push_str(before);
            code.push_str(&self.draw_code(dice, name, depth));
            rest = after;
        }
        code + rest
    }

    fn draw_code(&self, dice: &mut Dice, name: &str, depth: usize) -> String {
        let rules = match name {
            "literal" => return dice.within(0..=99).to_string(),
            "name" => return user(dice.within(0..=USERS - 1)),
            _ => self.rules_of(name),
        };

        let rule = if depth < DEPTH_MAX {
            dice.one_of(rules)
        } else {
            rules[0]
        };
        self.expand_rule(dice, rule, depth + 1)
    }

    fn rules_of(&self, name: &str) -> &'static [&'static str] {
        match self.0.iter().find(|(known, _)| *known == name) {
            Some((_, rules)) => rules,
            None => unreachable!("no rule is called {name}"),
        }
    }
}

/// Returns the name of the user with this number.
pub(super) fn user(number: u64) -> String {
    format!("u{number}")
}
