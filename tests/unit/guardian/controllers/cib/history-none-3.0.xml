<pacemaker-result api-version="2.38" request="stonith_admin --history=n1 --verbose --output-as=xml">
  <list name="fencing history" count="0"/>
  <status code="0" message="OK"/>
</pacemaker-result>
