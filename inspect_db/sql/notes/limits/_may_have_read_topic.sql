-- For the lifecycle records of one group: does one name the topic or several, or none any topic?
(:topic is null or coalesce(max(nullif(topic, '') = :topic or topic glob '*[*?,]*'), true))
