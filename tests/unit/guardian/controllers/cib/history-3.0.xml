<pacemaker-result api-version="2.38" request="stonith_admin --history=n2 --verbose --output-as=xml">
  <list name="fencing history" count="1">
    <fence_event action="reboot" target="n2" client="pacemaker-controld.42" origin="n1" status="success" delegate="n1" completed="2026-12-17 10:52:33.674652 +01:00"/>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
