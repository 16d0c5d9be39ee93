buckets:
  one: &all {versioning: true}
  two: {<<: *all, tags: {"a: b": "007"}}
end: true
