//! Enums whose values have names that columns hold and clients see.

/// Makes an enum and says what its values are called.
///
/// ```ignore
/// words! {
///     /// What becomes of it.
///     pub enum Status {
///         /// There is nothing yet.
///         Queued = "queued",
///     }
/// }
/// ```
#[macro_export]
macro_rules! words {
    ($(#[$meta:meta])* $vis:vis enum $name:ident {
        $($(#[$about:meta])* $value:ident = $word:literal,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug, ::serde::Serialize, ::serde::Deserialize)]
        $vis enum $name {
            $($(#[$about])* #[serde(rename = $word)] $value,)*
        }

        impl $name {
            /// All of them.
            $vis const ALL: &'static [$name] = &[$($name::$value),*];

            /// What it is called.
            $vis const fn word(self) -> &'static str {
                match self {
                    $($name::$value => $word,)*
                }
            }

            /// The one that is called so.
            $vis fn called(word: &str) -> ::std::option::Option<$name> {
                $name::ALL.iter().copied().find(|value| value.word() == word)
            }
        }

        impl $crate::db::Bind for $name {
            fn bind(&self) -> $crate::db::Value {
                $crate::db::Bind::bind(self.word())
            }
        }

        impl $crate::db::Optional for $name {}

        impl $crate::db::Column for $name {
            const NULLABLE: bool = false;

            fn column(
                row: &$crate::db::AnyRow,
                name: &str,
            ) -> ::std::result::Result<$name, $crate::db::DbError> {
                let word = <::std::string::String as $crate::db::Column>::column(row, name)?;
                $name::called(&word).ok_or_else(|| $crate::db::unknown_word(name, &word))
            }
        }
    };
}
