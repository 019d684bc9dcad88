//! Lists of values of mixed types.

/// The arguments of a procedure or the parameters of a statement: `()` for none, a tuple of up to
/// twelve values of any types that convert to `V`, or an array or a vector of one such type.
pub trait Params<V> {
    /// Returns the values, in order.
    fn into_values(self) -> Vec<V>;
}

impl<V> Params<V> for () {
    fn into_values(self) -> Vec<V> {
        Vec::new()
    }
}

impl<V, T: Into<V>, const N: usize> Params<V> for [T; N] {
    fn into_values(self) -> Vec<V> {
        self.into_iter().map(Into::into).collect()
    }
}

impl<V, T: Into<V>> Params<V> for Vec<T> {
    fn into_values(self) -> Vec<V> {
        self.into_iter().map(Into::into).collect()
    }
}

/// Implements the trait for the tuple of all the named types, and for each shorter one.
macro_rules! tuples {
    () => {};
    ($First:ident $first:ident $($Rest:ident $rest:ident)*) => {
        impl<V, $First: Into<V>, $($Rest: Into<V>),*> Params<V> for ($First, $($Rest,)*) {
            fn into_values(self) -> Vec<V> {
                let ($first, $($rest,)*) = self;
                vec![$first.into(), $($rest.into()),*]
            }
        }
        tuples!($($Rest $rest)*);
    };
}

tuples!(A a B b C c D d E e F f G g H h I i J j K k L l);
