services:
  app:
    environment: {MORE: more}
