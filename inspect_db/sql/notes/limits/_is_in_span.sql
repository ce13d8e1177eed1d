-- Without a span of time, every gap counts. An unknown time never rules out a gap.
coalesce(:since < ended, true) and coalesce(:until >= began, true)
